//! Loads and checks the keys in `--admin-key-file`, which have the cluster-wide admin role. Each node reads its own
//! file, so these keys work even when the cluster has no quorum.

use std::fmt::{self, Debug, Formatter};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, ensure};
use bristlecone_base::tls::reload::Files;
use subtle::ConstantTimeEq;

use super::api_key::{self, Digest};
use crate::auth::{Claims, Roles};

const KEY_CHARS_MIN: usize = 32;
/// Every call is compared with every key.
const KEYS_MAX: usize = 32;
const REMEDY: &str = "generate one with `openssl rand -hex 32`";

/// The digests of the admin keys, each with its claims.
#[derive(Default)]
pub(super) struct AdminKeys(Vec<(Digest, Arc<Claims>)>);

impl AdminKeys {
    /// Parses a file with one key per line. Errors never quote the file's content.
    pub fn read(files: &Files, path: &Path) -> anyhow::Result<Self> {
        Self::parse(files.text(path)).with_context(|| format!("admin key file {}", path.display()))
    }

    /// Returns the claims of the key with this digest.
    pub fn claims(&self, digest: &Digest) -> Option<Arc<Claims>> {
        let found = self
            .0
            .iter()
            .find(|(known, _)| known.as_slice().ct_eq(digest.as_slice()).into());
        found.map(|(_, claims)| Arc::clone(claims))
    }

    fn parse(text: &str) -> anyhow::Result<Self> {
        let mut keys = Vec::new();
        for (number, key) in (1..).zip(text.lines().map(str::trim)) {
            if key.is_empty() || key.starts_with('#') {
                continue;
            }
            ensure!(
                key.len() >= KEY_CHARS_MIN && key.bytes().all(|byte| byte.is_ascii_graphic()),
                "line {number}: a key must have at least {KEY_CHARS_MIN} ASCII characters and no spaces; {REMEDY}"
            );
            let subject = format!("line-{number}");
            let claims = Claims {
                method: "admin-key",
                subject,
                system: Roles::ADMIN,
                ..Claims::default()
            };
            keys.push((api_key::digest(key), Arc::new(claims)));
        }
        ensure!(!keys.is_empty(), "it contains no key; {REMEDY}");
        ensure!(
            keys.len() <= KEYS_MAX,
            "it has more than {KEYS_MAX} keys; use `bristlecone auth key create` instead"
        );
        Ok(Self(keys))
    }
}

impl Debug for AdminKeys {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("AdminKeys").field("count", &self.0.len()).finish()
    }
}
