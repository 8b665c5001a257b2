//! Serves the files of `src/api/console/assets`, which the build script embeds. `site.rs` routes requests here.
//!
//! # Contract
//! A path is only ever compared with the names in the list, so no request reaches the file system. A browser
//! revalidates each file before it uses it, so a page that is loaded after an upgrade never uses a cached module of the
//! old version.

use std::collections::BTreeMap;

use bytes::Bytes;
use http::header::{CACHE_CONTROL, ETAG, IF_NONE_MATCH};
use http::{HeaderMap, HeaderValue, StatusCode};
use xxhash_rust::xxh3::xxh3_64;

use super::Response;
use crate::http::response;

/// The page that loads the console, whatever the path.
pub(super) const INDEX: &str = "index.html";
/// Each file's path below the directory, and its content.
const EMBEDDED: &[(&str, &[u8])] = &include!(concat!(env!("OUT_DIR"), "/console_assets.rs"));
/// The element of [`INDEX`] that receives the public path, which is the prefix of all of the console's URLs.
const BASE_ELEMENT: &str = r#"<base href="/">"#;
const MEDIA_TYPES: [(&str, &str); 5] = [
    (".html", "text/html; charset=utf-8"),
    (".js", "text/javascript; charset=utf-8"),
    (".css", "text/css; charset=utf-8"),
    (".svg", "image/svg+xml"),
    (".png", "image/png"),
];

/// The console's files by path.
#[derive(Debug)]
pub(super) struct Files(BTreeMap<&'static str, File>);

#[derive(Debug)]
struct File {
    content: Bytes,
    media_type: &'static str,
    /// The entity tag, with its quotes.
    tag: String,
}

impl Files {
    /// Prepares the files of a console whose paths start with `base`.
    pub fn new(base: &str) -> Self {
        let file = |&(path, content): &(&'static str, &'static [u8])| {
            let content = if path == INDEX {
                String::from_utf8_lossy(content)
                    .replace(BASE_ELEMENT, &format!(r#"<base href="{base}">"#))
                    .into()
            } else {
                Bytes::from_static(content)
            };
            let tag = format!("\"{:016x}\"", xxh3_64(&content));
            Some((
                path,
                File {
                    content,
                    media_type: media_type(path)?,
                    tag,
                },
            ))
        };
        Self(EMBEDDED.iter().filter_map(file).collect())
    }

    /// Returns the file at `path`, without its content if the request says that the browser already has it.
    pub fn respond(&self, path: &str, request: &HeaderMap) -> Option<Response> {
        let file = self.0.get(path)?;
        // Search for a substring, so that the weak tag (`W/"…"`) that a compressing proxy makes of our tag matches too.
        let has_tag = |tags: &HeaderValue| tags.to_str().is_ok_and(|tags| tags.contains(&file.tag));
        let mut response = if request.get_all(IF_NONE_MATCH).iter().any(has_tag) {
            response::of(StatusCode::NOT_MODIFIED, file.media_type, Bytes::new())
        } else {
            response::of(StatusCode::OK, file.media_type, file.content.clone())
        };
        response
            .headers_mut()
            .insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        response.headers_mut().insert(ETAG, file.tag.parse().ok()?);
        Some(response)
    }
}

fn media_type(path: &str) -> Option<&'static str> {
    MEDIA_TYPES
        .iter()
        .find(|(extension, _)| path.ends_with(extension))
        .map(|(_, media_type)| *media_type)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_has_a_media_type() {
        for (path, _) in EMBEDDED {
            assert!(media_type(path).is_some(), "{path}");
        }
    }

    #[test]
    fn the_public_path_is_part_of_the_index_and_of_its_tag() {
        let index = |base| {
            Files::new(base)
                .respond(INDEX, &HeaderMap::new())
                .expect("it is embedded")
        };
        assert!(String::from_utf8_lossy(index("/ui/").body()).contains(r#"<base href="/ui/">"#));
        assert_ne!(index("/ui/").headers()[ETAG], index("/").headers()[ETAG]);
    }
}
