//! Validates the `--archival-*` flags of a node, which say where namespaces may archive to, and turns them into
//! [`ArchivalOptions`].

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use bristlecone_archive::locations::ArchivalOptions;
use bristlecone_machine::ArchiveParts;
use bristlecone_objects::{BlobUri, Keys};
use serde::Deserialize;

/// The flags of archival.
#[derive(Debug, Default)]
pub struct ArchivalFlags {
    /// `--archival-uri`.
    pub uri: Option<String>,
    /// `--archival-allow`.
    pub allow: Vec<String>,
    /// `--archival-default`.
    pub default: Vec<ArchivePart>,
    /// `--archival-key-file`.
    pub key_file: Option<PathBuf>,
}

/// A value of `--archival-default`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, Deserialize, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ArchivePart {
    /// The histories of closed workflows.
    History,
    /// Their visibility records.
    Visibility,
}

impl ArchivalFlags {
    /// Validates the flags of a node with this data directory, without contacting any store.
    ///
    /// # Errors
    /// A URI or the key file is invalid, or the default URI is inside the data directory.
    pub fn into_options(self, data_dir: Option<&Path>) -> anyhow::Result<ArchivalOptions> {
        let allowed: Result<Vec<BlobUri>, _> = self.allow.iter().map(|prefix| prefix.parse()).collect();
        let options = ArchivalOptions {
            default_uri: self
                .uri
                .map(|uri| uri.parse::<BlobUri>())
                .transpose()
                .context("--archival-uri")?,
            allowed: allowed.context("--archival-allow")?,
            allows_any_directory: false,
            keys: self
                .key_file
                .as_deref()
                .map(Keys::load)
                .transpose()
                .context("--archival-key-file")?,
            default_parts: ArchiveParts {
                history: self.default.contains(&ArchivePart::History),
                visibility: self.default.contains(&ArchivePart::Visibility),
            },
        };
        ensure!(
            !data_dir.is_some_and(|data_dir| options.is_default_in(data_dir)),
            "--archival-uri is inside the data directory, which is erased when a node is replaced; choose a location \
             outside it"
        );
        Ok(options)
    }
}
