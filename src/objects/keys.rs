//! The keys that encrypt backups and archives, and the file that holds them.
//!
//! # Contract
//! A key file has one key per line, as 32 bytes in base64. Blank lines and lines that start with `#` are ignored. The
//! first key encrypts, and all keys decrypt. No error and no `Debug` output contains any part of the file.

use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use crate::frame::Error;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bristlecone_base::permissions::explain;
use ring::aead::{AES_256_GCM, LessSafeKey, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Prk, Salt};
use ring::rand::{SecureRandom, SystemRandom};

const KEY_BYTES: usize = 32;
/// Maximum size of a key file, which is enough for a thousand keys.
const FILE_BYTES_MAX: u64 = 64 << 10;
const REMEDY: &str = "create a key with `bristlecone backup generate-key`";

/// The keys of a key file. Clones share them.
#[derive(Clone)]
pub struct Keys {
    current: Arc<Key>,
    older: Arc<[Key]>,
}

/// Identifies a key without revealing it. It is displayed as 16 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyId(pub(super) [u8; 8]);

/// One key, from which each object's own key is derived.
#[derive(Clone)]
pub(super) struct Key {
    id: KeyId,
    secret: Prk,
}

impl Keys {
    /// Reads a key file. This blocks on the disk.
    ///
    /// # Errors
    /// [`Error::Key`] if the file is unreadable or invalid.
    pub fn load(path: &Path) -> Result<Self, Error> {
        let failed = |reason: String| Error::Key(format!("cannot use the key file {}: {reason}", path.display()));
        let mut text = Vec::new();
        let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut text));
        if read.map_err(|error| failed(explain(path, &error)))? as u64 > FILE_BYTES_MAX {
            return Err(failed(format!("it is larger than {FILE_BYTES_MAX} bytes; {REMEDY}")));
        }
        Self::parse(&String::from_utf8_lossy(&text)).map_err(|error| failed(error.to_string()))
    }

    /// Parses the content of a key file.
    ///
    /// # Errors
    /// [`Error::Key`] if a line is not a key, or if there is no key.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let lines = text
            .lines()
            .map(str::trim)
            .zip(1..)
            .filter(|(line, _)| !line.is_empty() && !line.starts_with('#'));
        let mut keys = lines.map(|(line, number): (&str, usize)| {
            Key::parse(line)
                .ok_or_else(|| Error::Key(format!("line {number} is not {KEY_BYTES} bytes in base64; {REMEDY}")))
        });
        let current = keys
            .next()
            .ok_or_else(|| Error::Key(format!("it has no key; {REMEDY}")))??;
        Ok(Self {
            current: Arc::new(current),
            older: keys.collect::<Result<_, _>>()?,
        })
    }

    /// Returns the content of a key file with one new key.
    ///
    /// # Errors
    /// [`Error::Key`] if the operating system provides no randomness.
    pub fn generate() -> Result<String, Error> {
        let mut secret = [0; KEY_BYTES];
        SystemRandom::new()
            .fill(&mut secret)
            .map_err(|_| Error::Key("the system provides no randomness".into()))?;
        let line = STANDARD.encode(secret);
        Ok(format!(
            "# Bristlecone backup key {}\n{line}\n",
            Self::parse(&line)?.id()
        ))
    }

    /// Returns the id of the key that encrypts.
    pub fn id(&self) -> KeyId {
        self.current.id
    }

    /// Returns the ids of all keys, starting with the one that encrypts.
    pub fn ids(&self) -> impl Iterator<Item = KeyId> {
        self.all().map(|key| key.id)
    }

    /// Returns the same keys, but encrypting with the one that has this id. Returns `None` if there is no such key.
    pub fn encrypting_with(&self, id: &str) -> Option<Self> {
        let current = self.all().find(|key| key.id.to_string() == id)?;
        let older = self.all().filter(|key| key.id != current.id).cloned().collect();
        Some(Self {
            current: Arc::new(current.clone()),
            older,
        })
    }

    pub(super) fn current(&self) -> &Key {
        &self.current
    }

    pub(super) fn find(&self, id: KeyId) -> Option<&Key> {
        self.all().find(|key| key.id == id)
    }

    fn all(&self) -> impl Iterator<Item = &Key> {
        std::iter::once(&*self.current).chain(self.older.iter())
    }
}

impl Key {
    fn parse(line: &str) -> Option<Self> {
        let bytes = STANDARD.decode(line).ok().filter(|bytes| bytes.len() == KEY_BYTES)?;
        let secret = Salt::new(HKDF_SHA256, b"bristlecone backup").extract(&bytes);
        let mut id = [0; 32];
        secret.expand(&[b"key id"], HKDF_SHA256).ok()?.fill(&mut id).ok()?;
        Some(Self {
            id: KeyId(*id.first_chunk()?),
            secret,
        })
    }

    /// Derives the key of the object that has this header and name. The header contains a random salt.
    pub(super) fn for_object(&self, header: &[u8], name: &str) -> Option<LessSafeKey> {
        let info: [&[u8]; 3] = [b"object", header, name.as_bytes()];
        Some(LessSafeKey::new(UnboundKey::from(
            self.secret.expand(&info, &AES_256_GCM).ok()?,
        )))
    }
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.ids().map(|id| id.to_string())).finish()
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", u64::from_be_bytes(self.0))
    }
}
