//! `bristlecone backup generate-key`: creates a key file.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use anyhow::Context;
use bristlecone_objects::Keys;

use crate::Outcome;
use crate::output::print_line;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The file to create. An existing file is never overwritten.
    file: PathBuf,
}

pub(super) fn run(args: &Args) -> anyhow::Result<Outcome> {
    let text = Keys::generate()?;
    let path = args.file.display();
    let created = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&args.file);
    let mut file = created.with_context(|| format!("cannot create {path}; choose a file that does not exist"))?;
    let sync_dir = |()| File::open(std::path::absolute(&args.file)?.with_file_name(""))?.sync_all();
    let written = file
        .write_all(text.as_bytes())
        .and_then(|()| file.sync_all())
        .and_then(sync_dir);
    written.with_context(|| format!("cannot write {path}"))?;
    print_line(format_args!("Wrote key {} to {path}.", Keys::parse(&text)?.id()));
    print_line("Keep a copy outside the cluster: without the key, its backups cannot be restored.");
    Ok(Outcome::Done)
}
