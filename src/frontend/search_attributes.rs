//! The search attributes that a namespace has of its own: how many of each type, and what the API calls them beside
//! their names.
//!
//! # Contract
//! The API tells of an attribute as the name of a field, `Keyword01` or `Int03`, and this server has no such fields: an
//! attribute is stored under its name. So the fields are counted when somebody asks, type by type in the order of
//! names. Whoever changes attributes by their fields has to ask for them first.

use std::collections::BTreeMap;

use bristlecone_machine::reply;
use bristlecone_proto::record;
use bristlecone_proto::temporal::api::enums::v1::IndexedValueType as Kind;

use super::Result;
use crate::query;

/// Bytes of an attribute's name, which is part of the key of each of its index rows.
const NAME_BYTES_MAX: usize = 1_000;

/// Checks the name of a new attribute.
///
/// # Errors
/// INVALID_ARGUMENT: the name is too long.
pub fn check_name(name: &str) -> Result<()> {
    if name.len() <= NAME_BYTES_MAX {
        return Ok(());
    }
    let bytes = name.len();
    Err(reply::invalid_argument(format!(
        "Search attribute name of {bytes} bytes exceeds the limit of {NAME_BYTES_MAX}."
    )))
}

/// The type of an attribute, the server's own or the namespace's; `None`: there is none of this name.
pub fn type_of(name: &str, namespace: &record::Namespace) -> Option<Kind> {
    let custom = || namespace.search_attributes.get(name).and_then(|kind| Kind::try_from(*kind).ok());
    query::type_of(name).or_else(custom)
}

/// Attributes of one type that a namespace may have.
pub fn most_of(kind: Kind) -> usize {
    match kind {
        Kind::Unspecified => 0,
        Kind::Keyword => 10,
        Kind::Text | Kind::Int | Kind::Double | Kind::Bool | Kind::Datetime | Kind::KeywordList => 3,
    }
}

/// The names of a namespace's attributes by their fields; `attributes` holds their types.
pub fn by_field(attributes: &BTreeMap<String, i32>) -> BTreeMap<String, String> {
    let mut counts: BTreeMap<i32, usize> = BTreeMap::new();
    let named = |(name, number): (&String, &i32)| {
        let count = counts.entry(*number).or_default();
        *count += 1;
        (field(Kind::try_from(*number).unwrap_or_default(), *count), name.clone())
    };
    attributes.iter().map(named).collect()
}

/// Every field that a namespace can have, and its type.
pub fn fields() -> impl Iterator<Item = (String, i32)> {
    let kinds = (1..=7).filter_map(|kind| Kind::try_from(kind).ok());
    kinds.flat_map(|kind| (1..=most_of(kind)).map(move |number| (field(kind, number), kind.into())))
}

fn field(kind: Kind, number: usize) -> String {
    format!("{kind:?}{number:02}")
}

/// Gives fields new names: an empty one removes the attribute, one that there is already stays where it is.
pub fn rename(attributes: &mut BTreeMap<String, i32>, names: &BTreeMap<String, String>) -> Result<()> {
    let known = by_field(attributes);
    for (field, name) in names {
        match known.get(field) {
            Some(removed) if name.is_empty() => {
                attributes.remove(removed);
            }
            _ if name.is_empty() || attributes.contains_key(name) => {}
            Some(_) => return Err(reply::invalid_argument("Custom search attribute field name already allocated.")),
            None => {
                check_name(name)?;
                attributes.extend(fields().find(|(known, _)| known == field).map(|(_, kind)| (name.clone(), kind)));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map<V: Clone>(pairs: &[(&str, V)]) -> BTreeMap<String, V> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect()
    }

    fn names(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(field, name)| ((*field).to_owned(), (*name).to_owned())).collect()
    }

    #[test]
    fn fields_are_counted_by_type() {
        let (word, int) = (i32::from(Kind::Keyword), i32::from(Kind::Int));
        let attributes = map(&[("B", word), ("A", word), ("C", int)]);
        assert_eq!(by_field(&attributes), names(&[("Keyword01", "A"), ("Keyword02", "B"), ("Int01", "C")]));
    }

    #[test]
    fn there_are_as_many_fields_as_attributes_may_be() {
        let fields: BTreeMap<String, i32> = fields().collect();
        assert_eq!(fields.len(), 28);
        assert_eq!(fields.get("Keyword10"), Some(&Kind::Keyword.into()));
        assert_eq!(fields.get("KeywordList04"), None);
    }

    #[test]
    fn fields_get_and_lose_names() {
        let (word, list) = (i32::from(Kind::Keyword), i32::from(Kind::KeywordList));
        let renamed = |pairs: &[(&str, &str)]| {
            let mut attributes = map(&[("A", word), ("B", word)]);
            rename(&mut attributes, &names(pairs)).map(|()| attributes).map_err(|rejection| rejection.message)
        };
        assert_eq!(renamed(&[("Keyword01", "")]), Ok(map(&[("B", word)])));
        assert_eq!(renamed(&[("KeywordList03", "C")]), Ok(map(&[("A", word), ("B", word), ("C", list)])));
        assert_eq!(renamed(&[("Keyword01", "B"), ("Int04", "D"), ("x", "E")]), Ok(map(&[("A", word), ("B", word)])));
        let taken = Err("Custom search attribute field name already allocated.".to_owned());
        assert_eq!(renamed(&[("Keyword02", "C")]), taken);
    }
}
