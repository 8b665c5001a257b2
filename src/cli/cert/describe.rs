//! `bristlecone cert describe`: shows the certificates in PEM files.

use std::path::{Path, PathBuf};

use bristlecone_base::tls::reload::Files;
use bristlecone_base::tls::{CertificateInfo, format_time, unix_now};
use serde_json::{Value, json};

use crate::Outcome;
use crate::cluster::Output;
use crate::output::{print_json, print_line};

const VALID: &str = "valid";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// PEM files with certificates.
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

pub(super) fn run(args: &Args) -> anyhow::Result<Outcome> {
    let files = Files::read(&args.files)?;
    let now = unix_now();
    let mut found = Vec::new();
    for path in &args.files {
        found.extend(files.pem(path).describe()?.into_iter().map(|info| (path, info)));
    }
    let all = found.iter();
    match args.output {
        Output::Table => print_line(
            all.map(|(path, info)| text(path, info, now))
                .collect::<Vec<_>>()
                .join("\n\n"),
        ),
        Output::Json => print_json(&all.map(|(path, info)| json(path, info, now)).collect::<Value>()),
    }
    Ok(if found.iter().all(|(_, info)| status(info, now) == VALID) {
        Outcome::Done
    } else {
        Outcome::Unhealthy
    })
}

fn text(path: &Path, info: &CertificateInfo, now: i64) -> String {
    let fields = [
        ("Subject", info.subject.clone()),
        ("Issuer", info.issuer.clone()),
        ("Usage", usages(info).join(", ")),
        ("Names", names(info).join(", ")),
        ("Starts", format_time(info.not_before)),
        ("Expires", format_time(info.not_after)),
        ("Status", status(info, now).to_string()),
    ];
    let lines = fields.iter().filter(|(_, value)| !value.is_empty());
    // Replace control characters, so that an untrusted certificate cannot control the terminal.
    let lines = lines.map(|(name, value)| format!("\n  {name:<8} {}", value.replace(char::is_control, "?")));
    format!("{}{}", path.display(), lines.collect::<String>())
}

fn json(path: &Path, info: &CertificateInfo, now: i64) -> Value {
    json!({
        "file": path.display().to_string(),
        "subject": info.subject,
        "issuer": info.issuer,
        "usage": usages(info),
        "names": names(info),
        "not_before": format_time(info.not_before),
        "not_after": format_time(info.not_after),
        "status": status(info, now),
    })
}

fn usages(info: &CertificateInfo) -> Vec<String> {
    if info.is_ca {
        vec!["CA".to_string()]
    } else {
        info.purposes.iter().map(ToString::to_string).collect()
    }
}

fn names(info: &CertificateInfo) -> Vec<String> {
    [info.hosts(), info.uris.clone()].concat()
}

fn status(info: &CertificateInfo, now: i64) -> &'static str {
    if now > info.not_after {
        "expired"
    } else if now < info.not_before {
        "not valid yet"
    } else if info.expires_soon(now) {
        "expires soon"
    } else {
        VALID
    }
}
