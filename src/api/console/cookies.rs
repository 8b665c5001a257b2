//! Encrypted cookies that hold the console's sessions and sign-in attempts. Every node of a cluster can read them.
//! `session.rs` and `sso.rs` each have a [`Jar`] of them. A value that is too large for one cookie is divided into
//! parts.
//!
//! # Contract
//! ```text
//! NAME    the number of parts, a dot, and the first part
//! NAME.1  the second part, and so on
//! parts   base64url(nonce | ChaCha20-Poly1305(the time of issue in Unix seconds | the content))
//! ```
//! Browsers send a cookie to every port of its host. The content is encrypted so that other servers on that host cannot
//! read it, and the name depends on the cluster so that two clusters do not overwrite each other's cookies. A cookie
//! that is malformed, forged, too old or from another cluster counts as absent.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bristlecone_base::token::Tokens;
use cookie::{Cookie, SameSite};
use http::header::{COOKIE, SET_COOKIE};
use http::{HeaderMap, HeaderValue};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use xxhash_rust::xxh3::xxh3_64;

/// Largest content of a cookie. Encoded, it leaves most of the 64 KiB of a request's headers to other cookies.
pub(super) const CONTENT_BYTES_MAX: usize = 16 << 10;
/// Browsers silently drop a cookie whose name and value exceed 4,096 bytes. Some also count the attributes.
const PART_BYTES_MAX: usize = 3_600;

/// Writes and reads the cookies of one purpose.
pub(super) struct Jar {
    tokens: Tokens,
    purpose: String,
    path: String,
    same_site: SameSite,
}

/// The cookies of one [`Jar`] that a request has, keyed by the part of their names that follows `prefix`.
pub(super) struct Cookies<'a> {
    jar: &'a Jar,
    key: LessSafeKey,
    /// The start of the names of the jar's cookies.
    prefix: String,
    sent: BTreeMap<String, String>,
    /// Whether the browser uses HTTPS.
    is_secure: bool,
}

impl Jar {
    /// Creates a jar whose key and cookie names are derived from `purpose` and from the cluster's current key for
    /// signing tokens.
    pub fn new(tokens: &Tokens, purpose: &str, path: String, same_site: SameSite) -> Self {
        Self {
            tokens: tokens.clone(),
            purpose: purpose.to_owned(),
            path,
            same_site,
        }
    }

    /// Finds this jar's cookies in the headers of a request.
    pub fn open(&self, request: &HeaderMap, is_secure: bool) -> Cookies<'_> {
        let Self { tokens, purpose, .. } = self;
        let key = UnboundKey::new(
            &CHACHA20_POLY1305,
            &tokens.derive_key(&format!("console {purpose} key")),
        );
        let key = LessSafeKey::new(key.expect("a derived key has the cipher's length"));
        let prefix = format!(
            "bristlecone-{purpose}-{:08x}",
            xxh3_64(&tokens.derive_key("console cookie name")) as u32
        );
        let mut sent = BTreeMap::new();
        for header in request.get_all(COOKIE) {
            // Another application on this host may have set a cookie that is not valid text, so decode the header
            // leniently.
            for cookie in Cookie::split_parse(String::from_utf8_lossy(header.as_bytes())).flatten() {
                if let Some(name) = cookie.name().strip_prefix(&prefix) {
                    // If two cookies have the same name, keep the first: browsers send the one with the longest path
                    // first.
                    sent.entry(name.to_owned()).or_insert_with(|| cookie.value().to_owned());
                }
            }
        }
        Cookies {
            jar: self,
            key,
            prefix,
            sent,
            is_secure,
        }
    }
}

impl Cookies<'_> {
    /// Returns how many cookies the request has, counting each part.
    pub fn count(&self) -> usize {
        self.sent.len()
    }

    /// Returns the content of the cookie `name`, if it was issued less than `age_max` before `now` (Unix seconds).
    pub fn get(&self, name: &str, now: i64, age_max: Duration) -> Option<String> {
        let (count, first) = self.sent.get(name)?.split_once('.')?;
        let mut encoded = first.to_owned();
        for index in 1..count.parse::<u8>().ok()? {
            encoded.push_str(self.sent.get(&format!("{name}.{index}"))?);
        }
        let mut sealed = URL_SAFE_NO_PAD.decode(encoded).ok()?;
        let (nonce, ciphertext) = sealed.split_first_chunk_mut::<NONCE_LEN>()?;
        let opened = self
            .key
            .open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(name), ciphertext);
        let (issued, content) = opened.ok()?.split_first_chunk()?;
        let expires = i64::from_be_bytes(*issued).saturating_add_unsigned(age_max.as_secs());
        if now >= expires {
            return None;
        }
        String::from_utf8(content.to_vec()).ok()
    }

    /// Adds the headers that set the cookie `name`. `content` has at most [`CONTENT_BYTES_MAX`] bytes.
    pub fn set(&self, name: &str, content: &str, now: i64, age_max: Duration, response: &mut HeaderMap) {
        let nonce: [u8; NONCE_LEN] = rand::random();
        let mut sealed = [now.to_be_bytes().as_slice(), content.as_bytes()].concat();
        self.key
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(name), &mut sealed)
            .expect("the content is far below the cipher's limit");
        let encoded = URL_SAFE_NO_PAD.encode([nonce.as_slice(), sealed.as_slice()].concat());
        let parts: Vec<_> = encoded
            .as_bytes()
            .chunks(PART_BYTES_MAX)
            .map(String::from_utf8_lossy)
            .collect();
        for (index, part) in parts.iter().enumerate() {
            match index {
                0 => self.write(name, &format!("{}.{part}", parts.len()), age_max, response),
                _ => self.write(&format!("{name}.{index}"), part, age_max, response),
            }
        }
        let unused = (parts.len()..).map(|index| format!("{name}.{index}"));
        for part in unused.take_while(|part| self.sent.contains_key(part)) {
            self.write(&part, "", Duration::ZERO, response);
        }
    }

    /// Adds the headers that delete each of the request's cookies whose name starts with `prefix`.
    pub fn remove(&self, prefix: &str, response: &mut HeaderMap) {
        /// Keeps a request with thousands of cookies from causing a larger response.
        const REMOVALS_MAX: usize = 32;
        for name in self
            .sent
            .keys()
            .filter(|name| name.starts_with(prefix))
            .take(REMOVALS_MAX)
        {
            self.write(name, "", Duration::ZERO, response);
        }
    }

    fn write(&self, name: &str, value: &str, age_max: Duration, response: &mut HeaderMap) {
        let cookie = Cookie::build((format!("{}{name}", self.prefix), value))
            .path(self.jar.path.as_str())
            .http_only(true)
            .secure(self.is_secure)
            .same_site(self.jar.same_site)
            .max_age(age_max.try_into().unwrap_or_default());
        if let Ok(value) = HeaderValue::try_from(cookie.to_string()) {
            response.append(SET_COOKIE, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn jar(tokens: &Tokens, purpose: &str) -> Jar {
        Jar::new(tokens, purpose, "/".to_owned(), SameSite::Strict)
    }

    /// Returns the `name=value` of each cookie that stores `content`.
    fn issue(jar: &Jar, content: &str) -> Vec<String> {
        let mut response = HeaderMap::new();
        jar.open(&HeaderMap::new(), true)
            .set("", content, 1_000, MINUTE, &mut response);
        let headers = response
            .get_all(SET_COOKIE)
            .iter()
            .map(|header| header.to_str().expect("ASCII"));
        let pair = |header: &str| Cookie::parse(header).expect("valid").stripped().to_string();
        headers
            .inspect(|header| assert!(header.len() < 4_096))
            .map(pair)
            .collect()
    }

    fn read(jar: &Jar, cookies: &[String], now: i64) -> Option<String> {
        let header = [b"other=\xff; ".as_slice(), cookies.join("; ").as_bytes()].concat();
        let request = HeaderMap::from_iter([(COOKIE, HeaderValue::from_bytes(&header).expect("valid"))]);
        jar.open(&request, true).get("", now, MINUTE)
    }

    #[test]
    fn content_of_any_size_is_readable_until_it_expires() {
        let jar = jar(&Tokens::new(b"key"), "session");
        for size in (2_660..2_670).chain([0, CONTENT_BYTES_MAX]) {
            let content = "x".repeat(size);
            let cookies = issue(&jar, &content);
            assert_eq!(read(&jar, &cookies, 1_059), Some(content));
            assert_eq!(read(&jar, &cookies, 1_060), None);
            assert_eq!(read(&jar, &cookies[..cookies.len() - 1], 1_000), None);
        }
    }

    #[test]
    fn a_cookie_is_valid_for_one_cluster_timeline_and_purpose() {
        let own = jar(&Tokens::new(b"key"), "session");
        let cookie = issue(&own, "secret").remove(0);
        let restored = Tokens::new(b"key").on_timeline(7);
        for other in [
            jar(&Tokens::new(b"other"), "session"),
            jar(&restored, "session"),
            jar(&restored, "sso"),
        ] {
            let [old, new] = [&own, &other].map(|jar| jar.open(&HeaderMap::new(), false).prefix);
            assert_ne!(old, new);
            assert_eq!(read(&other, &[cookie.replace(&old, &new)], 1_000), None);
        }
    }

    #[test]
    fn any_changed_character_invalidates_a_cookie() {
        let jar = jar(&Tokens::new(b"key"), "session");
        let cookie = issue(&jar, "secret").remove(0);
        for (index, old) in cookie.char_indices() {
            let forged = format!(
                "{}{}{}",
                &cookie[..index],
                if old == 'A' { 'B' } else { 'A' },
                &cookie[index + 1..]
            );
            assert_eq!(read(&jar, &[forged], 1_000), None, "{index}");
        }
    }
}
