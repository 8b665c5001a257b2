//! Wraps the content of backup objects and encrypted archives in a *frame*, which adds compression, optional encryption
//! and a checksum. The checksum also covers the object's name, so a renamed object is detected.
//!
//! # Contract
//! | offset | bytes | content |
//! | --- | --- | --- |
//! | 0 | 4 | `BCBK` |
//! | 4 | 1 | format, 1 |
//! | 5 | 1 | cipher: 0 none, 1 AES-256-GCM |
//! | 6 | 8 | key id, or zeros |
//! | 14 | 16 | random salt, or zeros |
//! | 30 | 4 | length of the content, little-endian |
//! | 34 | | the content as a zstd frame; with a cipher, encrypted and followed by a 16-byte tag |
//! | end - 32 | 32 | SHA-256 of the object's name, a zero byte, and all bytes before the checksum |
//!
//! The checksum is verified first and needs no key, so corruption is never reported as a wrong key or a newer format.

use bytes::{Buf, BufMut, Bytes};
use ring::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce};
use ring::digest::{Context, Digest, SHA256};

use super::{KeyId, Keys};

/// The size of an object's [`Header`].
pub const HEADER_BYTES: usize = 34;
/// Maximum size of an object's content. It is the most that reading one object can allocate for decompression.
pub const CONTENT_BYTES_MAX: usize = 80 << 20;
/// Maximum size of an object. zstd grows incompressible content by less than 1/128.
pub const OBJECT_BYTES_MAX: usize = CONTENT_BYTES_MAX + CONTENT_BYTES_MAX / 128;
/// Every object is larger than this.
pub const FRAMING_BYTES: usize = HEADER_BYTES + CHECKSUM_BYTES;

const MAGIC: [u8; 4] = *b"BCBK";
const FORMAT: u8 = 1;
const _: () = assert!(
    FORMAT == 1,
    "the reader accepts only FORMAT, and must go on accepting the objects of release 0.1, which have format 1"
);
const CHECKSUM_BYTES: usize = 32;
/// The fastest regular level, because a backup shares the CPU with the node's requests.
const ZSTD_LEVEL: i32 = 1;

/// The first [`HEADER_BYTES`] of an object.
#[derive(Debug, Clone, Copy)]
pub struct Header {
    /// The key that the object is encrypted with, if any.
    pub key: Option<KeyId>,
    salt: u128,
    content_bytes: u32,
}

/// Why an object cannot be framed or opened.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The object is not what was written.
    #[error("{object} is corrupt: {reason}")]
    Corrupt {
        /// The object's name.
        object: String,
        /// A description of the defect.
        reason: String,
    },
    /// A newer version wrote the object.
    #[error("{object} needs a newer version of Bristlecone: {reason}")]
    Unsupported {
        /// The object's name.
        object: String,
        /// The part that this version does not understand.
        reason: String,
    },
    /// The key file is unreadable, or does not fit the object. The message names the remedy.
    #[error("{0}")]
    Key(String),
    /// The content cannot be stored.
    #[error("{0}")]
    Invalid(String),
}

impl Error {
    fn corrupt(object: &str, reason: impl ToString) -> Self {
        Self::Corrupt {
            object: object.to_owned(),
            reason: reason.to_string(),
        }
    }
}

/// Frames `content` as the object `name`. `salt` must be random.
///
/// # Errors
/// [`Error::Invalid`] if the content is too large.
pub fn seal(name: &str, content: &[u8], keys: Option<&Keys>, salt: u128) -> Result<Bytes, Error> {
    seal_sized(|_| name.to_owned(), content, keys, salt)
}

/// Like [`seal`], for a name that depends on the size of the object.
///
/// # Errors
/// As for [`seal`].
pub fn seal_sized(
    name_of: impl Fn(usize) -> String,
    content: &[u8],
    keys: Option<&Keys>,
    salt: u128,
) -> Result<Bytes, Error> {
    let failed = |reason: &str| Error::Invalid(format!("cannot write {}: {reason}", name_of(content.len())));
    if content.len() > CONTENT_BYTES_MAX {
        return Err(failed(&format!(
            "it has {} bytes, but the limit is {CONTENT_BYTES_MAX}",
            content.len()
        )));
    }
    let header = Header {
        key: keys.map(Keys::id),
        salt: if keys.is_some() { salt } else { 0 },
        content_bytes: content.len() as u32,
    };
    let header = header.encode();
    let mut body = zstd::bulk::compress(content, ZSTD_LEVEL).map_err(|error| failed(&error.to_string()))?;
    let tag_bytes = if keys.is_some() { AES_256_GCM.tag_len() } else { 0 };
    let name = &name_of(FRAMING_BYTES + body.len() + tag_bytes);
    if let Some(keys) = keys {
        let key = keys.current().for_object(&header, name);
        key.and_then(|key| key.seal_in_place_append_tag(nonce(), Aad::empty(), &mut body).ok())
            .ok_or_else(|| failed("encryption failed"))?;
    }
    let checksum = checksum(name, &header, &body);
    Ok([header.as_slice(), body.as_slice(), checksum.as_ref()].concat().into())
}

/// Verifies the object `name` and returns its content. With `keys`, the object must be encrypted.
///
/// # Errors
/// The object is corrupt or too new, or `keys` do not fit it.
pub fn open(name: &str, object: &[u8], keys: Option<&Keys>) -> Result<Bytes, Error> {
    let (header_bytes, body, stored) = split(object).ok_or_else(|| Error::corrupt(name, "it is truncated"))?;
    if checksum(name, header_bytes, body).as_ref() != stored {
        return Err(Error::corrupt(
            name,
            "checksum mismatch; it was changed, truncated or renamed",
        ));
    }
    let header = Header::decode(name, header_bytes)?;
    match (header.key, keys) {
        (None, None) => decompress(name, body, &header),
        (Some(id), Some(keys)) => {
            let key = keys
                .find(id)
                .ok_or_else(|| wrong_key(name, id, keys))?
                .for_object(header_bytes, name);
            let mut body = body.to_vec();
            let compressed = key.and_then(|key| key.open_in_place(nonce(), Aad::empty(), &mut body).ok());
            decompress(
                name,
                compressed.ok_or_else(|| Error::corrupt(name, "authentication failed"))?,
                &header,
            )
        }
        (Some(id), None) => Err(Error::Key(format!(
            "{name} is encrypted with key {id}; pass the file with that key as --key-file"
        ))),
        // Reject an unencrypted object if there is a key. Otherwise anyone who can write to the store could substitute
        // a backup.
        (None, Some(_)) => Err(Error::Key(format!(
            "{name} is not encrypted, but a key file was given; if this backup was taken without a key, omit \
             --key-file and unset BRISTLECONE_BACKUP_KEY_FILE, and otherwise do not trust it"
        ))),
    }
}

/// Returns the checksum with which `object` ends, without verifying it.
pub fn stored_checksum(object: &[u8]) -> &[u8] {
    split(object).map_or_default(|(_, _, checksum)| checksum)
}

impl Header {
    /// Decodes the start of the object `name`.
    ///
    /// # Errors
    /// The header is corrupt or too new.
    pub fn decode(name: &str, bytes: &[u8]) -> Result<Self, Error> {
        let mut rest = (bytes.get(..HEADER_BYTES).and_then(|header| header.strip_prefix(&MAGIC)))
            .ok_or_else(|| Error::corrupt(name, "it is not a backup object"))?;
        let format = rest.get_u8();
        let cipher = rest.get_u8();
        if format != FORMAT || cipher > 1 {
            let reason = format!("it has format {format} and cipher {cipher}");
            return Err(Error::Unsupported {
                object: name.to_owned(),
                reason,
            });
        }
        let id = KeyId(rest.get_u64().to_be_bytes());
        Ok(Self {
            key: (cipher == 1).then_some(id),
            salt: rest.get_u128(),
            content_bytes: rest.get_u32_le(),
        })
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.put_u8(FORMAT);
        bytes.put_u8(self.key.is_some().into());
        bytes.put_slice(&self.key.map_or([0; 8], |id| id.0));
        bytes.put_u128(self.salt);
        bytes.put_u32_le(self.content_bytes);
        bytes
    }
}

/// Splits an object into its header, body and checksum.
fn split(object: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let (header, rest) = object.split_at_checked(HEADER_BYTES)?;
    let (body, checksum) = rest.split_at_checked(rest.len().checked_sub(CHECKSUM_BYTES)?)?;
    Some((header, body, checksum))
}

fn checksum(name: &str, header: &[u8], body: &[u8]) -> Digest {
    let mut context = Context::new(&SHA256);
    for part in [name.as_bytes(), &[0], header, body] {
        context.update(part);
    }
    context.finish()
}

/// Each derived key encrypts one object, so the nonce can be constant.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

fn decompress(name: &str, compressed: &[u8], header: &Header) -> Result<Bytes, Error> {
    let expected = header.content_bytes as usize;
    if expected > CONTENT_BYTES_MAX {
        return Err(Error::corrupt(
            name,
            format_args!("it claims to have {expected} bytes of content"),
        ));
    }
    let content = zstd::bulk::decompress(compressed, expected).map_err(|error| Error::corrupt(name, error))?;
    if content.len() != expected {
        return Err(Error::corrupt(name, "its content is shorter than its header says"));
    }
    Ok(content.into())
}

fn wrong_key(name: &str, id: KeyId, keys: &Keys) -> Error {
    let known: Vec<String> = keys.ids().map(|id| id.to_string()).collect();
    Error::Key(format!(
        "{name} is encrypted with key {id}, but the key file has only {}; add that key to the file",
        known.join(", ")
    ))
}
