//! Reads configuration files, with a limit on their size.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Largest configuration file, in bytes.
const BYTES_MAX: u64 = 8 << 20;

/// Reads a text file. This blocks without a timeout if the file system hangs. If the file is a pipe, it blocks until
/// the writer closes the pipe.
///
/// # Errors
/// The file cannot be read, is larger than 8 MiB, or is not UTF-8. The message does not name the path.
pub fn read_file(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > BYTES_MAX {
        return Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            format!("it is larger than {BYTES_MAX} bytes"),
        ));
    }
    String::from_utf8(bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}
