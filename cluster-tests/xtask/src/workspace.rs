//! The repository's directories, and the environment in which the runner starts other programs.

use std::collections::BTreeMap;
use std::env;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

#[derive(Debug, Clone)]
pub struct Workspace {
    pub root: PathBuf,
    /// Cargo's target directory.
    pub target: PathBuf,
    /// The whole environment of the programs that the runner starts.
    variables: BTreeMap<OsString, OsString>,
}

impl Workspace {
    pub fn find() -> Result<Self> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize()?;
        let target = root.join(env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()));
        let variables = env::vars_os()
            .filter(|(name, _)| !describes_this_package(name))
            .collect();
        Ok(Self {
            root,
            target,
            variables,
        })
    }

    /// Returns a command that runs in the repository's root, without standard input.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        command
            .current_dir(&self.root)
            .env_clear()
            .envs(&self.variables)
            .stdin(Stdio::null());
        command
    }

    /// Returns the value of an environment variable, unless it is unset or empty.
    pub fn variable(&self, name: &str) -> Option<&OsString> {
        self.variables.get(OsStr::new(name)).filter(|value| !value.is_empty())
    }

    /// Returns a variable that `scripts/lib.sh` exports. Fails if it is read before the first call of [`Self::need`].
    pub fn script_variable(&self, name: &str) -> Result<&str> {
        let value = self.variable(name).and_then(|value| value.to_str());
        value.with_context(|| format!("scripts/lib.sh has not exported {name}"))
    }

    pub fn set(&mut self, name: &str, value: impl Into<OsString>) {
        self.variables.insert(name.into(), value.into());
    }

    pub fn set_default(&mut self, name: &str, value: impl Into<OsString>) {
        if self.variable(name).is_none() {
            self.set(name, value);
        }
    }

    /// Runs the recipe `need_NAME` of `scripts/needs.sh`, and keeps the variables that it exports, such as `PATH`.
    /// Fails if this machine cannot meet the need.
    pub fn need(&mut self, name: &str) -> Result<()> {
        let mut recipe = self.command("bash");
        recipe.args([
            "-c",
            r#". "$0" && measured "install $1" "need_$1" >&2 && env -0"#,
            "scripts/needs.sh",
            name,
        ]);
        let exported = output_of(&mut recipe).with_context(|| format!("this machine does not meet the need {name}"))?;
        self.variables = parse_environment(&exported);
        Ok(())
    }
}

/// Runs a command and returns its standard output as text. Fails unless the command succeeds.
pub fn text_of(command: &mut Command) -> Result<String> {
    Ok(String::from_utf8_lossy(&output_of(command)?).into_owned())
}

fn output_of(command: &mut Command) -> Result<Vec<u8>> {
    let program = command.get_program().display().to_string();
    let child = command
        .stdout(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot start {program}"))?;
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "{program} failed ({})", output.status);
    Ok(output.stdout)
}

/// `cargo run` sets these variables. Some build scripts watch them, so passing them on would cause rebuilds.
fn describes_this_package(name: &OsStr) -> bool {
    name.as_bytes().starts_with(b"CARGO_PKG_") || name.as_bytes().starts_with(b"CARGO_MANIFEST_")
}

/// Parses the output of `env -0`.
fn parse_environment(output: &[u8]) -> BTreeMap<OsString, OsString> {
    let mut variables = BTreeMap::new();
    for entry in output.split(|byte| *byte == 0) {
        let mut halves = entry.splitn(2, |byte| *byte == b'=').map(OsStr::from_bytes);
        if let Some(name) = halves.next()
            && let Some(value) = halves.next()
        {
            variables.insert(name.to_owned(), value.to_owned());
        }
    }
    variables
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_successful_recipe_changes_the_environment() {
        let root = tempfile::tempdir().unwrap();
        let recipes = r#"
            measured() { "$2"; }
            need_tool() { echo && export TOOL=$'a=b\nc' && unset STALE; }
            need_kernel() { export TOOL=wrong && false; }
        "#;
        std::fs::create_dir(root.path().join("scripts")).unwrap();
        std::fs::write(root.path().join("scripts/needs.sh"), recipes).unwrap();
        let mut workspace = Workspace::find().unwrap();
        workspace.root = root.path().into();
        workspace.set("STALE", "1");

        workspace.need("tool").unwrap();
        workspace.need("kernel").unwrap_err();

        assert_eq!(workspace.variable("TOOL").unwrap(), "a=b\nc");
        assert_eq!(workspace.variable("STALE"), None);
    }
}
