//! Pagination for the handlers that list metadata, such as namespaces, Nexus endpoints and worker deployments. These
//! lists are sorted by name or id, and a page token holds the last one.

use bristlecone_base::token::NamePageToken;
use bristlecone_engine::visibility::rows_in_page;
use bytes::Bytes;

use super::{Frontend, Result, errors};

impl Frontend {
    /// Returns the last name of the previous page, or an empty string for the first page.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the token is not from this kind of list.
    pub(super) fn page_after(&self, token: &[u8]) -> Result<String> {
        if token.is_empty() {
            return Ok(String::new());
        }
        let opened = self.tokens().open::<NamePageToken>(token).ok();
        opened
            .filter(|token| token.namespace_id.is_empty())
            .map(|token| token.after)
            .ok_or_else(errors::bad_list_token)
    }

    /// Returns up to `size` items from `rest`, or fewer if they are large, and a token if more items remain.
    pub(super) fn page<'a, T>(
        &self,
        mut rest: impl Iterator<Item = &'a T>,
        size: usize,
        name: impl FnOnce(&'a T) -> &'a str,
        bytes: impl Fn(&T) -> usize,
    ) -> (Vec<&'a T>, Bytes) {
        let mut page: Vec<_> = rest.by_ref().take(size).collect();
        let fitting = rows_in_page(&page, |item| bytes(item));
        let has_more = fitting < page.len() || rest.next().is_some();
        page.truncate(fitting);
        let token = match page.last() {
            Some(last) if has_more => self.tokens().seal(&NamePageToken {
                after: name(last).to_owned(),
                namespace_id: String::new(),
            }),
            _ => Bytes::new(),
        };
        (page, token)
    }
}
