//! Parses and compares the URIs of object stores, such as `s3://BUCKET/PATH`. An absolute path stands for its `file://`
//! URI, and is taken literally: `%`, `?` and `#` are ordinary characters in it.
//!
//! # Contract
//! A URI is reduced to one canonical form when it is parsed, and both the check against allowed locations
//! ([`BlobUri::is_within`]) and the client use only that form. A URI cannot hold a secret or an endpoint. Errors do not
//! repeat a rejected URI, because it might contain a secret.

use std::collections::BTreeMap;
use std::fmt::{self, Debug, Display, Formatter};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use url::Url;

use super::Error;

/// The longest path in a bucket. It leaves room for keys.
const PREFIX_BYTES_MAX: usize = 256;
const URI_BYTES_MAX: usize = 2048;
const FORMS: &str = "use s3://BUCKET/PATH, gs://BUCKET/PATH, az://CONTAINER/PATH or file:///PATH";

/// The kind of an object store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scheme {
    /// Amazon S3, or a compatible server.
    S3,
    /// Google Cloud Storage.
    Gcs,
    /// Azure Blob Storage.
    Azure,
    /// A directory.
    File,
}

/// A bucket or directory, and a path in it. It holds no secret, so it may be logged and stored.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlobUri {
    scheme: Scheme,
    /// Empty for a directory.
    bucket: String,
    /// Decoded. Empty, or ends with `/`.
    prefix: String,
    options: BTreeMap<&'static str, String>,
}

impl Scheme {
    /// Returns the scheme as it is written in a canonical URI.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::S3 => "s3",
            Self::Gcs => "gs",
            Self::Azure => "az",
            Self::File => "file",
        }
    }

    /// Returns the query parameters that a URI may have.
    fn options(self) -> &'static [&'static str] {
        match self {
            Self::S3 => &["env", "region"],
            Self::Gcs => &["env"],
            Self::Azure => &["account", "env"],
            Self::File => &[],
        }
    }
}

impl BlobUri {
    /// Returns the `file://` URI of a directory.
    ///
    /// # Errors
    /// The path is relative, is not UTF-8, or contains `..`.
    pub fn from_directory(path: &Path) -> Result<Self, Error> {
        let url = Url::from_file_path(path).map_err(|()| invalid("a directory needs an absolute path"))?;
        Self::from_uri(url.as_str())
    }

    /// Parses a URI. Unlike [`str::parse`], it rejects a plain path, as Temporal's API does.
    ///
    /// # Errors
    /// `Invalid`, with the reason.
    pub fn from_uri(text: &str) -> Result<Self, Error> {
        let url = parse_url(text)?;
        let path = object_store::path::Path::from_url_path(url.path())
            .map_err(|_| invalid("the path has an empty segment, '.', '..' or a control character"))?;
        let host = url.host_str().unwrap_or_default();
        let mut path = path.as_ref();
        let (scheme, bucket, account) = match (url.scheme(), url.username(), azure_account(host)) {
            ("s3", "", _) => (Scheme::S3, host, None),
            ("gs", "", _) => (Scheme::Gcs, host, None),
            ("file", "", _) if host.is_empty() => (Scheme::File, "", None),
            ("file", ..) => {
                return Err(invalid(
                    "a directory needs an absolute path, so write three slashes: file:///PATH",
                ));
            }
            ("az" | "azure" | "abfs" | "abfss", "", None) => (Scheme::Azure, host, None),
            ("az" | "azure" | "abfs" | "abfss", container, Some(account)) => (Scheme::Azure, container, Some(account)),
            ("https", "", Some(account)) => {
                let (container, rest) = path.split_once('/').unwrap_or((path, ""));
                path = rest;
                (Scheme::Azure, container, Some(account))
            }
            (_, "", _) => return Err(invalid(FORMS)),
            _ => return Err(has_credentials()),
        };
        let prefix = super::key::dir_prefix(path);
        let mut uri = Self {
            scheme,
            bucket: bucket.to_string(),
            prefix,
            options: BTreeMap::new(),
        };
        uri.check_bucket()?;
        if let Some(account) = account {
            uri.set_option("account", account)?;
        }
        for (name, value) in url.query_pairs() {
            uri.set_option(&name, &value)?;
        }
        Ok(uri)
    }

    /// Returns the kind of store.
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// Returns the directory that a `file://` URI names.
    pub fn directory(&self) -> Option<PathBuf> {
        (self.scheme == Scheme::File).then(|| Path::new("/").join(self.prefix.trim_end_matches('/')))
    }

    /// Returns whether this location is `prefix` or lies below it. Whole segments are compared, so `s3://b/ab` is not
    /// within `s3://b/a`. The options must be equal, because they select the server and the credentials.
    pub fn is_within(&self, prefix: &Self) -> bool {
        self.has_same_bucket(prefix) && self.prefix.starts_with(&prefix.prefix)
    }

    /// Returns this URI with its prefix `from` replaced by `to`, or `None` if this URI is not within `from`.
    ///
    /// # Errors
    /// The result is too long.
    pub fn relocated(&self, from: &Self, to: &Self) -> Result<Option<Self>, Error> {
        if !self.has_same_bucket(from) {
            return Ok(None);
        }
        let rest = self.prefix.strip_prefix(&from.prefix);
        rest.map(|rest| to.join(rest).to_string().parse()).transpose()
    }

    /// Returns whether both URIs name the same bucket, reached in the same way.
    pub(super) fn has_same_bucket(&self, other: &Self) -> bool {
        (self.scheme, &self.bucket, &self.options) == (other.scheme, &other.bucket, &other.options)
    }

    pub(super) fn bucket(&self) -> &str {
        &self.bucket
    }

    /// Returns the decoded path: empty, or ending with `/`.
    pub(super) fn prefix(&self) -> &str {
        &self.prefix
    }

    pub(super) fn option(&self, name: &str) -> Option<&str> {
        self.options.get(name).map(String::as_str)
    }

    /// Appends `dir`, which is empty or ends with `/`.
    pub(super) fn join(&self, dir: &str) -> Self {
        Self {
            prefix: format!("{}{dir}", self.prefix),
            ..self.clone()
        }
    }

    fn set_option(&mut self, name: &str, value: &str) -> Result<(), Error> {
        let known = self.scheme.options();
        let Some(name) = known.iter().copied().find(|known| *known == name) else {
            let allowed = if known.is_empty() {
                "no options".to_string()
            } else {
                format!("only {}", known.join(", "))
            };
            return Err(invalid(&format!(
                "{}:// takes {allowed} after '?'; endpoints and credentials belong in environment variables",
                self.scheme.as_str()
            )));
        };
        // A region or an account becomes part of a host name, so it must not contain a dot.
        let separator = if name == "env" { b'_' } else { b'-' };
        let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == separator;
        if !(1..=63).contains(&value.len()) || !value.bytes().all(is_allowed) {
            return Err(invalid(&format!(
                "{name} must consist of lowercase letters, digits and '{}'",
                char::from(separator)
            )));
        }
        match self.options.insert(name, value.to_string()) {
            Some(_) => Err(invalid(&format!("{name} is given twice"))),
            None => Ok(()),
        }
    }

    fn check_bucket(&self) -> Result<(), Error> {
        if self.scheme == Scheme::File {
            return if self.prefix.is_empty() {
                Err(invalid("name a directory other than /"))
            } else {
                Ok(())
            };
        }
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
        if !self.bucket.starts_with(|first: char| first.is_ascii_alphanumeric()) || !self.bucket.bytes().all(is_allowed)
        {
            return Err(invalid(&format!("the bucket's name is missing or malformed; {FORMS}")));
        }
        if self.scheme == Scheme::S3 && self.bucket.ends_with("--x-s3") {
            return Err(invalid(
                "S3 Express buckets do not list objects in order; use a general purpose bucket",
            ));
        }
        if self.prefix.len() > PREFIX_BYTES_MAX {
            return Err(invalid(&format!("the path is longer than {PREFIX_BYTES_MAX} bytes")));
        }
        Ok(())
    }
}

impl FromStr for BlobUri {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        if text.starts_with('/') {
            return Self::from_directory(Path::new(text));
        }
        if !text.contains("://") {
            return Err(invalid(&format!(
                "a directory needs an absolute path, which starts with '/'; otherwise {FORMS}"
            )));
        }
        Self::from_uri(text)
    }
}

impl Display for BlobUri {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.scheme.as_str(), self.bucket)?;
        if !self.prefix.is_empty() {
            let mut url = Url::parse("s3://bucket").map_err(|_| fmt::Error)?;
            url.path_segments_mut()
                .map_err(|()| fmt::Error)?
                .extend(self.prefix.split_terminator('/'));
            f.write_str(url.path())?;
        }
        for (position, (name, value)) in self.options.iter().enumerate() {
            write!(f, "{}{name}={value}", if position == 0 { '?' } else { '&' })?;
        }
        Ok(())
    }
}

impl Debug for BlobUri {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        Display::fmt(self, f)
    }
}

/// Parses `text`, and rejects whatever the URL standard would silently drop or rewrite.
fn parse_url(text: &str) -> Result<Url, Error> {
    if text.len() > URI_BYTES_MAX {
        return Err(invalid(&format!("it is longer than {URI_BYTES_MAX} bytes")));
    }
    let lowercase = text.to_ascii_lowercase();
    if text.contains(|c: char| c.is_control() || matches!(c, '\\' | '#')) || lowercase.contains("%5c") {
        return Err(invalid("it contains a control character, a backslash or '#'"));
    }
    if lowercase
        .replace("%2e", ".")
        .split(['/', '?'])
        .any(|segment| matches!(segment.trim(), "." | ".."))
    {
        return Err(invalid("the path contains '.' or '..'; write it in full"));
    }
    if !text.contains("://") {
        return Err(invalid(FORMS));
    }

    let url = Url::parse(text).map_err(|_| invalid(FORMS))?;
    if url.password().is_some() {
        return Err(has_credentials());
    }
    if url.port().is_some() {
        return Err(invalid(&format!(
            "it cannot name a server (set that in an environment variable such as AWS_ENDPOINT_URL); {FORMS}"
        )));
    }
    Ok(url)
}

/// Returns the storage account that a host in Azure's public cloud belongs to.
fn azure_account(host: &str) -> Option<&str> {
    host.strip_suffix(".blob.core.windows.net")
        .or_else(|| host.strip_suffix(".dfs.core.windows.net"))
}

fn has_credentials() -> Error {
    invalid("it must not contain credentials; set them in the environment")
}

fn invalid(reason: &str) -> Error {
    Error::Invalid(format!("invalid object store URI: {reason}"))
}
