//! Build script: lists the files of the web console.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

const CONSOLE_ASSETS: &str = "console/assets";

/// Writes an array with the name and the content of each of the console's files, for `console/files.rs`.
fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={CONSOLE_ASSETS}");
    let mut names = Vec::new();
    list_files(Path::new(CONSOLE_ASSETS), "", &mut names)?;
    names.sort();
    let entry = |name: &String| {
        let path = format!("/{CONSOLE_ASSETS}/{name}");
        format!("({name:?}, include_bytes!(concat!(env!(\"CARGO_MANIFEST_DIR\"), {path:?}))),\n")
    };
    let out = PathBuf::from(env::var_os("OUT_DIR").unwrap_or_default());
    fs::write(
        out.join("console_assets.rs"),
        format!("[\n{}]\n", names.iter().map(entry).collect::<String>()),
    )
}

/// Adds the files below `dir` to `names`, each with `prefix`. Skips hidden files, such as those of editors.
fn list_files(dir: &Path, prefix: &str, names: &mut Vec<String>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        match entry.file_name().to_string_lossy() {
            name if name.starts_with('.') => {}
            name if entry.path().is_dir() => list_files(&entry.path(), &format!("{prefix}{name}/"), names)?,
            name => names.push(format!("{prefix}{name}")),
        }
    }
    Ok(())
}
