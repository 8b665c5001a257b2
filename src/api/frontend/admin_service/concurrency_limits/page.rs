//! Selects a page of a namespace's concurrency limits. The limits of workflow types come first, then the limits of task
//! queues, each in order of name.

use bristlecone_engine::metadata::concurrency::ConcurrencyLimits;
use bristlecone_machine::start_queue;
use bristlecone_proto::record::ConcurrencyLimit;

use crate::frontend::{Result, errors};

/// A page ends with the limit that brings its estimated memory to this size.
const PAGE_BYTES: usize = 256 << 10;
/// The memory of a limit and its status, besides its strings.
const LIMIT_BYTES: usize = 512;
/// The memory of a fairness key and its encoding, at the greatest length.
const KEY_BYTES: usize = 192;

/// The first byte of a page token: the kind of the last limit on the previous page. The values increase in the order of
/// the list. The rest of the token is that limit's name.
const WORKFLOW_TYPE: u8 = 1;
const TASK_QUEUE: u8 = 2;

/// The names of the limits on one page.
#[derive(Debug, Default)]
pub(super) struct Page<'a> {
    pub workflow_types: Vec<&'a str>,
    pub queues: Vec<&'a str>,
    /// Empty on the last page.
    pub next_token: Vec<u8>,
}

impl<'a> Page<'a> {
    /// Returns the page that follows `token`, which is empty for the first.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if no page has returned such a token.
    pub fn after(limits: &'a ConcurrencyLimits, namespace_id: &str, token: &[u8]) -> Result<Self> {
        let types = limits
            .of_workflows(namespace_id)
            .into_iter()
            .flat_map(|record| &record.workflow_types);
        let queues = limits
            .of_namespace(namespace_id)
            .filter(|(name, _)| *name != start_queue::QUEUE);
        let types = types.map(|(name, limit)| (WORKFLOW_TYPE, name.as_str(), limit));
        Self::select(
            types.chain(queues.map(|(name, limit)| (TASK_QUEUE, name.as_str(), &**limit))),
            token,
        )
    }

    fn select(all: impl Iterator<Item = (u8, &'a str, &'a ConcurrencyLimit)>, token: &[u8]) -> Result<Self> {
        let after = match token.split_first() {
            None => None,
            Some((&kind @ (WORKFLOW_TYPE | TASK_QUEUE), name)) => Some((kind, name)),
            Some(_) => return Err(errors::bad_list_token()),
        };
        let mut rest = all
            .filter(|(kind, name, _)| Some((*kind, name.as_bytes())) > after)
            .peekable();
        let mut page = Self::default();
        let mut bytes = 0;
        while let Some((kind, name, limit)) = rest.next() {
            if kind == WORKFLOW_TYPE {
                &mut page.workflow_types
            } else {
                &mut page.queues
            }
            .push(name);
            bytes += LIMIT_BYTES + name.len() + limit.reason.len() + limit.key_max.len() * KEY_BYTES;
            if bytes >= PAGE_BYTES && rest.peek().is_some() {
                page.next_token = [&[kind], name.as_bytes()].concat();
                break;
            }
        }
        Ok(page)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_bounded_and_have_each_limit_once() {
        let large = ConcurrencyLimit {
            key_max: (0..1_000).map(|key| (key.to_string(), 1)).collect(),
            ..Default::default()
        };
        let all = [
            (WORKFLOW_TYPE, ""),
            (WORKFLOW_TYPE, "a"),
            (WORKFLOW_TYPE, "z"),
            (TASK_QUEUE, "a"),
            (TASK_QUEUE, "b"),
            (TASK_QUEUE, "c"),
        ];
        let select = |token: &[u8]| Page::select(all.iter().map(|(kind, name)| (*kind, *name, &large)), token);
        let mut pages = Vec::new();
        let mut token = Vec::new();
        while pages.is_empty() || !token.is_empty() {
            let page = select(&token).expect("a valid token");
            pages.push((page.workflow_types, page.queues));
            token = page.next_token;
        }
        assert_eq!(
            pages,
            [
                (vec!["", "a"], vec![]),
                (vec!["z"], vec!["a"]),
                (vec![], vec!["b", "c"])
            ]
        );
        assert_eq!(select(b"x").err(), Some(errors::bad_list_token()));
    }
}
