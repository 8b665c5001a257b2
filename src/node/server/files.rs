//! Checks the files that a node's settings name, for `config validate` and for a running node.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use bristlecone_api::auth::{AuditLog, BuiltinClaimMapper};
use bristlecone_base::config_file::is_special;
use bristlecone_base::tls::ServerTls;
use bristlecone_config::{self as config, Problem, Severity};
use bristlecone_proto::node::FileProblems;
use tracing::Dispatch;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::layer::SubscriberExt;

use super::settings::Settings;
use crate::{ConfigSource, PeerTlsOptions};

/// Discards the warnings that validation logs, which would otherwise be repeated with every check.
static SILENT: LazyLock<Dispatch> = LazyLock::new(|| tracing_subscriber::registry().with(LevelFilter::OFF).into());

/// The settings with which a node was started.
#[derive(Debug)]
pub struct StartSettings {
    /// The settings that cannot change: the flags, and the content of a configuration file that is a pipe.
    fixed: Settings,
    file: Option<PathBuf>,
    validate: fn(Settings) -> anyhow::Result<()>,
}

impl StartSettings {
    /// `merged` is the result of merging `flags` with the content of `file`. `validate` checks merged settings as a
    /// start does.
    pub fn new(
        flags: Settings,
        file: Option<PathBuf>,
        merged: &Settings,
        validate: fn(Settings) -> anyhow::Result<()>,
    ) -> Self {
        // A pipe can be read only once, so its content is kept in `fixed` instead of being read again.
        let file = file.filter(|path| !is_special(path));
        Self {
            fixed: if file.is_some() { flags } else { merged.clone() },
            file,
            validate,
        }
    }

    fn problems(&self) -> anyhow::Result<FileProblems> {
        let file = self.file.as_deref().map(Settings::from_file).transpose()?;
        let settings = self.fixed.clone().or(file.unwrap_or_default());
        let settings = settings.with_container_defaults()?.without_pipes();
        let mut found = FileProblems::default();
        // The node has started, so the files of its secrets directory must exist too.
        for (_, problems) in settings.clone().with_secret_files()?.check_files() {
            let errors = problems
                .into_iter()
                .filter(|problem| problem.severity == Severity::Error);
            found.errors.extend(errors.map(|problem| one_line(&problem.message)));
        }
        if let Some(path) = &settings.dynamic_config {
            for problem in config::check_file(path) {
                let list = match problem.severity {
                    Severity::Error => &mut found.errors,
                    Severity::Warning => &mut found.ignored,
                    // Temporal's own example files cause notes, and a note is no mistake. It is only logged.
                    Severity::Note => continue,
                };
                list.push(one_line(&format!("{}: {problem}", path.display())));
            }
        }
        found.errors.extend(
            (self.validate)(settings)
                .err()
                .map(|error| one_line(&format!("{error:#}"))),
        );
        Ok(found)
    }
}

impl ConfigSource for StartSettings {
    fn check(&self) -> FileProblems {
        tracing::dispatcher::with_default(&SILENT, || self.problems()).unwrap_or_else(|error| FileProblems {
            errors: vec![one_line(&format!("{error:#}"))],
            ignored: Vec::new(),
        })
    }
}

impl Settings {
    /// Checks the certificates, keys, tokens, auth configuration and audit log, blocking the calling thread. Returns
    /// each file with its problems. Only the first error in a file is found.
    pub fn check_files(&self) -> Vec<(PathBuf, Vec<Problem>)> {
        let mut checked = Vec::new();
        let tls = self.tls_options().ok().flatten();
        for (path, outcome) in tls.iter().flat_map(ServerTls::check) {
            let problems = match outcome {
                Ok(warnings) => warnings
                    .iter()
                    .map(|text| Problem::new(Severity::Warning, None, "", text))
                    .collect(),
                Err(error) => vec![Problem::new(Severity::Error, None, "", format_args!("{error:#}"))],
            };
            checked.push((path, problems));
        }

        let peer_tls = self.peer_tls_options().ok().flatten();
        let others = [
            peer_tls.as_ref().and_then(PeerTlsOptions::check),
            self.auth_config
                .as_deref()
                .map(|path| (path, BuiltinClaimMapper::check_config(path))),
            self.admin_key_file
                .as_deref()
                .map(|path| (path, BuiltinClaimMapper::check_admin_keys(path))),
            self.audit_log_to_check().map(|path| (path, AuditLog::check(path))),
        ];
        for (path, outcome) in others.into_iter().flatten() {
            let problem = outcome
                .err()
                .map(|error| Problem::new(Severity::Error, None, "", format_args!("{error:#}")));
            checked.push((path.to_path_buf(), problem.into_iter().collect()));
        }
        checked
    }

    /// Returns the value of `--audit-log`, unless the file is in a data directory that the node has yet to create.
    fn audit_log_to_check(&self) -> Option<&Path> {
        let is_pending = |dir: &Path| self.data_dir.as_deref() == Some(dir) && !dir.exists();
        self.audit_log
            .as_deref()
            .filter(|path| !path.parent().is_some_and(is_pending))
    }

    /// Removes each setting that names a pipe, which can be read only once, and the settings that depend on it.
    fn without_pipes(mut self) -> Self {
        let mut has_pipe = false;
        let mut clear = |group: &mut [&mut Option<PathBuf>]| {
            let is_cleared = group.iter().any(|path| path.as_deref().is_some_and(is_special));
            if is_cleared {
                for path in group {
                    **path = None;
                }
            }
            has_pipe |= is_cleared;
            is_cleared
        };
        if clear(&mut [
            &mut self.tls_dir,
            &mut self.tls_cert,
            &mut self.tls_key,
            &mut self.tls_client_ca,
        ]) {
            self.tls_client_auth = None;
            self.tls_min_version = None;
        }
        if clear(&mut [
            &mut self.join_token_file,
            &mut self.peer_cert,
            &mut self.peer_key,
            &mut self.peer_ca,
        ]) {
            self.peer_name = None;
        }
        clear(&mut [
            &mut self.otlp_headers_file,
            &mut self.otlp_ca,
            &mut self.otlp_cert,
            &mut self.otlp_key,
        ]);
        clear(&mut [&mut self.auth_config]);
        clear(&mut [&mut self.admin_key_file]);
        clear(&mut [&mut self.backup_key_file]);
        clear(&mut [&mut self.archival_key_file]);
        clear(&mut [&mut self.dynamic_config]);
        // The cleared settings may be the ones that protect the ports, so skip the check for unprotected ports.
        self.insecure = has_pipe.then_some(true).or(self.insecure);
        self
    }
}

/// Joins the lines of a message, up to 500 characters. Drops a parser's quotation of the file, which may hold a secret.
fn one_line(message: &str) -> String {
    let is_quote = |line: &&str| {
        line.trim_start_matches(|c: char| c == ' ' || c.is_ascii_digit())
            .starts_with('|')
    };
    message
        .lines()
        .filter(|line| !is_quote(line))
        .collect::<Vec<_>>()
        .join(": ")
        .chars()
        .take(500)
        .collect()
}
