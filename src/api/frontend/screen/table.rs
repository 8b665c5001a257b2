//! Reads `fields.txt`, which says for each request field whether the server honors, ignores or rejects it. The header
//! of that file describes its format. `screen.rs` looks fields up in the result.

use std::sync::LazyLock;

use bristlecone_base::memory::shape::MessageType;

const TEXT: &str = include_str!("fields.txt");

/// The table, which a test validates.
pub(super) static TABLE: LazyLock<Table> = LazyLock::new(|| Table::parse(TEXT).expect("the table is valid"));

/// The decisions for all requests.
#[derive(Debug, Default)]
pub(super) struct Table {
    /// By [`MessageType::index`]. Most types have no rule, so a look-up costs almost nothing.
    rules: Vec<Vec<Rule>>,
    strict: Vec<MessageType>,
}

/// A field that is not simply honored.
#[derive(Debug)]
pub(super) struct Rule {
    number: u32,
    /// `Message.field`.
    pub name: String,
    pub treatment: Treatment,
    /// Why the field is ignored or rejected, for the caller.
    pub reason: &'static str,
}

/// What the server does with a field that is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Treatment {
    /// It takes effect.
    Honored,
    /// It only informs the server, and the caller expects no effect.
    Hint,
    /// It has no effect, which does no harm but may surprise.
    Ignored,
    /// The call is rejected, because the field has no effect and success would mislead the caller.
    Rejected,
}

/// One field in the table.
#[derive(Debug)]
struct Entry {
    /// The package and the name of the field's message.
    message: (String, &'static str),
    field: &'static str,
    treatment: Treatment,
    reason: &'static str,
}

impl Table {
    /// Returns the rule for a field, unless it is honored.
    pub fn rule(&self, message: MessageType, number: u32) -> Option<&Rule> {
        self.rules
            .get(message.index())?
            .iter()
            .find(|rule| rule.number == number)
    }

    /// Returns whether a request of this type is rejected if it has an unknown field at any depth.
    pub fn is_strict(&self, request: MessageType) -> bool {
        self.strict.contains(&request)
    }

    fn parse(text: &'static str) -> Result<Self, String> {
        let find =
            |(package, name): &(String, &str)| MessageType::named(package, name).ok_or(format!("no message {name}"));
        let strict = text
            .lines()
            .filter_map(|line| line.split_once(" strict:"))
            .map(|(name, _)| find(&full_name(name)));
        let mut table = Self {
            rules: Vec::new(),
            strict: strict.collect::<Result<_, _>>()?,
        };
        for Entry {
            message,
            field,
            treatment,
            reason,
        } in entries(text)?
        {
            if treatment == Treatment::Honored {
                continue;
            }
            let name = format!("{}.{field}", message.1);
            let message = find(&message)?;
            let number = message.number_of(field).ok_or_else(|| format!("no field {name}"))?;
            table
                .rules
                .resize_with(table.rules.len().max(message.index() + 1), Vec::new);
            if let Some(rules) = table.rules.get_mut(message.index()) {
                rules.push(Rule {
                    number,
                    name,
                    treatment,
                    reason,
                });
            }
        }
        Ok(table)
    }
}

fn entries(text: &'static str) -> Result<Vec<Entry>, String> {
    let mut entries = Vec::new();
    let mut message = (String::new(), "");
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (rest, reason) = line.split_once(" -- ").unwrap_or((line, ""));
        let (head, fields) = rest.split_once(':').ok_or_else(|| format!("no colon in {line:?}"))?;
        let head = if head.starts_with(' ') {
            head.trim_start()
        } else {
            message = full_name(head.trim_end_matches(" strict"));
            "honored"
        };
        let treatment = match (head, reason.is_empty()) {
            ("honored", _) => Treatment::Honored,
            ("hint", _) => Treatment::Hint,
            ("ignored", false) => Treatment::Ignored,
            ("rejected", false) => Treatment::Rejected,
            _ => return Err(format!("unknown treatment, or no reason, in {line:?}")),
        };
        let entry = |field| Entry {
            message: message.clone(),
            field,
            treatment,
            reason,
        };
        entries.extend(fields.split_whitespace().map(entry));
    }
    Ok(entries)
}

/// Expands `common.Link.Activity` to the package `temporal.api.common.v1.Link` and the name `Activity`.
fn full_name(short: &'static str) -> (String, &'static str) {
    let (package, path) = short.split_once('.').unwrap_or_default();
    match path.rsplit_once('.') {
        Some((outer, name)) => (format!("temporal.api.{package}.v1.{outer}"), name),
        None => (format!("temporal.api.{package}.v1"), path),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use bristlecone_proto::API_DESCRIPTORS;
    use prost_reflect::DescriptorPool;

    use super::*;
    use crate::frontend::rpcs::{self, RpcStatus};

    #[test]
    fn every_request_field_has_one_decision() {
        Table::parse(TEXT).unwrap();
        let mut decided = BTreeMap::new();
        for Entry {
            message: (package, name),
            field,
            treatment,
            ..
        } in entries(TEXT).unwrap()
        {
            assert!(
                decided.insert(format!("{package}.{name}.{field}"), treatment).is_none(),
                "{field} is listed twice"
            );
        }
        let served =
            rpcs::all().filter(|rpc| !rpc.is_admin() && matches!(rpc.status, RpcStatus::Served | RpcStatus::Partly(_)));
        let requests = served.map(|rpc| format!("{}.{}Request", rpc.service.rsplit_once('.').unwrap().0, rpc.name));
        // Workers send these inside an `Any`.
        let packed = ["Acceptance", "Rejection", "Response"].map(|name| format!("temporal.api.update.v1.{name}"));
        let pool = DescriptorPool::decode(API_DESCRIPTORS).unwrap();
        let mut messages: Vec<_> = requests
            .chain(packed)
            .map(|name| pool.get_message_by_name(&name).unwrap())
            .collect();
        let mut visited = BTreeSet::new();
        let mut undecided = Vec::new();
        while let Some(message) = messages.pop() {
            if message.package_name() == "google.protobuf" || !visited.insert(message.full_name().to_owned()) {
                continue;
            }
            for field in message.fields() {
                let treatment = if message.is_map_entry() {
                    Some(Treatment::Honored)
                } else {
                    decided.remove(field.full_name())
                };
                match treatment {
                    None => undecided.push(field.full_name().to_owned()),
                    Some(Treatment::Honored) => {
                        messages.extend(field.kind().as_message().cloned());
                    }
                    Some(Treatment::Hint | Treatment::Ignored | Treatment::Rejected) => {}
                }
            }
        }
        assert!(
            undecided.is_empty(),
            "decide in fields.txt; see docs/internals/following-temporal.md: {undecided:#?}"
        );
        assert!(decided.is_empty(), "no request has these fields: {:#?}", decided.keys());
    }
}
