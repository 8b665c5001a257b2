//! Full-text matching for attributes of type Text.
//!
//! # Contract
//! The rules are those of Temporal on SQLite (FTS5 with `unicode61 remove_diacritics 2`). A value is a sequence of
//! tokens: runs of letters and digits, in lower case, without Latin diacritics. A query is split at spaces into terms.
//! A term matches if its tokens occur in the value consecutively; the query matches if any term does.
//!
//! The index stores [`words`], which keep their diacritics. That form is part of the storage format, so a lookup has to
//! cover every spelling of a token; see [`probes`].

use std::ops::RangeInclusive;

use super::plan::IndexProbe;

/// Combining diacritics. After a letter they are dropped and do not end the token.
const MARKS: RangeInclusive<char> = '\u{300}'..='\u{331}';
/// The only combining mark that can occur inside an index word. It comes from lowercasing `İ`.
const DOT_ABOVE: char = '\u{307}';
/// Start of the Latin Extended Additional block. Most other alphabets lie between it and the first Latin blocks.
const LATIN_ADDITIONAL: char = '\u{1e00}';

/// Each base letter, with the lowercase letters that fold to it in ascending order.
const FOLDS: [(char, &str); 35] = [
    ('a', "àáâãäåāăąǎǟǡǻȁȃȧḁạảấầẩẫậắằẳẵặ"),
    ('b', "ḃḅḇ"),
    ('c', "çćĉċčḉ"),
    ('d', "ďḋḍḏḑḓ"),
    ('e', "èéêëēĕėęěȅȇȩḕḗḙḛḝẹẻẽếềểễệ"),
    ('f', "ḟ"),
    ('g', "ĝğġģǧǵḡ"),
    ('h', "ĥȟḣḥḧḩḫẖ"),
    ('i', "ìíîïĩīĭįǐȉȋḭḯỉị"),
    ('j', "ĵǰ"),
    ('k', "ķǩḱḳḵ"),
    ('l', "ĺļľḷḹḻḽ"),
    ('m', "ḿṁṃ"),
    ('n', "ñńņňǹṅṇṉṋ"),
    ('o', "òóôõöōŏőơǒǫǭȍȏȫȭȯȱṍṏṑṓọỏốồổỗộớờởỡợ"),
    ('p', "ṕṗ"),
    ('r', "ŕŗřȑȓṙṛṝṟ"),
    ('s', "śŝşšſșṡṣṥṧṩẛ"),
    ('t', "ţťțṫṭṯṱẗ"),
    ('u', "ùúûüũūŭůűųưǔǖǘǚǜȕȗṳṵṷṹṻụủứừửữự"),
    ('v', "ṽṿ"),
    ('w', "ŵẁẃẅẇẉẘ"),
    ('x', "ẋẍ"),
    ('y', "ýÿŷȳẏẙỳỵỷỹ"),
    ('z', "źżžẑẓẕ"),
    ('β', "ϐ"),
    ('ε', "ϵ"),
    ('θ', "ϑ"),
    ('ι', "\u{1fbe}"),
    ('κ', "ϰ"),
    ('μ', "\u{b5}"),
    ('π', "ϖ"),
    ('ρ', "ϱ"),
    ('σ', "ς"),
    ('φ', "ϕ"),
];

/// The right-hand side of a Text comparison, tokenized once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TextQuery {
    source: String,
    /// The tokens of each term. Terms without tokens are omitted.
    terms: Vec<Vec<String>>,
}

impl TextQuery {
    /// Tokenizes the right-hand side of a Text comparison.
    pub fn new(source: String) -> Self {
        let terms = source.split(' ').map(tokens).filter(|term| !term.is_empty()).collect();
        Self { source, terms }
    }

    /// Returns the query as it was written.
    pub fn source(&self) -> &str {
        &self.source
    }

    pub(super) fn token_count(&self) -> usize {
        self.terms.iter().map(Vec::len).sum()
    }

    /// Returns whether the tokens of any term occur consecutively in `value`.
    pub(super) fn matches(&self, value: &str) -> bool {
        let value = tokens(value);
        self.terms
            .iter()
            .any(|term| value.windows(term.len()).any(|window| window == term.as_slice()))
    }

    /// Returns index lookups that together find every matching value. Each of the first `letters` letters of a token
    /// gets separate lookups for its spellings. A single range covers all spellings of the rest of the token.
    pub(super) fn probes(&self, letters: usize) -> Vec<IndexProbe> {
        // A match contains every token of a term. So look up only the longest token, which is likely to be the rarest.
        let longest = self
            .terms
            .iter()
            .filter_map(|term| term.iter().max_by_key(|token| token.len()));
        longest.flat_map(|token| probes(token, letters)).collect()
    }
}

/// Returns the words under which a value is indexed: runs of letters and digits, in lower case.
///
/// Index rows are deleted by recomputing their keys, so the result must not change for stored data.
pub fn words(text: &str) -> Vec<String> {
    text.split(|c: char| !c.is_alphanumeric())
        .filter(|word| !word.is_empty())
        .map(str::to_lowercase)
        .collect()
}

fn tokens(text: &str) -> Vec<String> {
    let mut tokens = Vec::new();
    let mut token = String::new();
    for c in text.chars() {
        if c.is_alphanumeric() {
            token.extend(c.to_lowercase().filter(|c| *c != DOT_ABOVE).map(fold));
        } else if !(token.is_empty() || MARKS.contains(&c) && token.ends_with(char::is_alphabetic)) {
            tokens.push(std::mem::take(&mut token));
        }
    }
    tokens.extend(Some(token).filter(|token| !token.is_empty()));
    tokens
}

fn fold(c: char) -> char {
    if c.is_ascii() || c >= '\u{2000}' {
        return c;
    }
    FOLDS
        .iter()
        .find(|(_, variants)| variants.contains(c))
        .map_or(c, |(base, _)| *base)
}

/// Returns lookups for every index word that a value containing `token` can have:
/// - the token itself;
/// - words whose first difference from the token is a letter with a diacritic;
/// - the token's prefixes, because a combining mark ends an index word.
fn probes(token: &str, letters: usize) -> Vec<IndexProbe> {
    let mut probes = Vec::new();
    for (count, (at, letter)) in token.char_indices().enumerate() {
        let prefix = token.get(..at).unwrap_or_default();
        if count == letters {
            probes.push(IndexProbe::Words {
                first: prefix.to_owned(),
                last: prefix.to_owned(),
            });
            return probes;
        }
        if prefix.ends_with(char::is_alphabetic) {
            probes.push(IndexProbe::Word(prefix.to_owned()));
        }
        let variants = FOLDS
            .iter()
            .find(|(base, _)| *base == letter)
            .map_or("", |(_, variants)| variants);
        // Accented Latin letters lie in two Unicode blocks, with most other alphabets between them. The first letter
        // gets one range per block, to skip words in those alphabets. For later letters, one range covers both blocks,
        // because letters of other alphabets rarely follow a Latin prefix.
        let split = variants.find(|c| at == 0 && c >= LATIN_ADDITIONAL).unwrap_or(0);
        let blocks = [variants.get(..split), variants.get(split..)];
        for block in blocks.into_iter().flatten() {
            if let (Some(first), Some(last)) = (block.chars().next(), block.chars().next_back()) {
                probes.push(IndexProbe::Words {
                    first: format!("{prefix}{first}"),
                    last: format!("{prefix}{last}"),
                });
            }
        }
        if letter == 'i' {
            let dotted = format!("{prefix}i{DOT_ABOVE}");
            probes.push(IndexProbe::Words {
                first: dotted.clone(),
                last: dotted,
            });
        }
    }
    probes.push(IndexProbe::Word(token.to_owned()));
    probes
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The expected results are those of Temporal 1.31 on SQLite.
    #[test]
    fn matches_if_any_term_occurs_as_a_phrase() {
        let cases = [
            ("orders_eu", "orders_eu", true),
            ("orders_eu", "users_eu", false),
            ("orders_eu", "orders_us", false),
            ("orders_eu", "eu orders", false),
            ("orders-eu", "new orders_eu", true),
            ("orders eu", "users_eu", true),
            ("orders\teu", "users_eu", false),
            ("nothing_eu", "orders_eu", false),
            ("ann@example.com", "bob@example.com", false),
            ("example.com", "bob@example.com", true),
            ("ann.com", "ann@example.com", false),
            ("ord*", "orders", false),
            ("---", "a --- b", false),
            ("--- eu", "orders_eu", true),
            ("cafe", "Café Crème", true),
            ("CAFÉ", "Cafe\u{301} noir", true),
            ("re", "re\u{301}sume\u{301}", false),
            ("istanbul", "İstanbul", true),
            ("strasse", "Straße", false),
            ("ore", "ØRE", false),
            ("οδοσ", "ΟΔΟΣ", true),
            ("οδος", "ΟΔΟΣ", true),
            ("ελλαδα", "Ελλάδα", false),
            ("иод", "йод", false),
            ("東京", "東京タワー", false),
            ("x", "x²", false),
        ];
        for (query, value, expected) in cases {
            assert_eq!(
                TextQuery::new(query.to_owned()).matches(value),
                expected,
                "{query:?} in {value:?}"
            );
        }
    }

    #[test]
    fn variants_are_sorted() {
        assert!(FOLDS.iter().all(|(_, variants)| variants.chars().is_sorted()));
    }

    proptest! {
        #[test]
        fn probes_find_every_value_that_contains_the_token(value in "[aAiİeéÉẹçsſΣσςµøж1 _\u{301}\u{307}]{0,12}|[aié\u{301}]{20,40}") {
            let words = words(&value);
            for token in tokens(&value) {
                let finds = |probe: &IndexProbe| words.iter().any(|word| match probe {
                    IndexProbe::Word(wanted) => word == wanted,
                    IndexProbe::Words { first, last } => {
                        word >= first && (word <= last || word.starts_with(last.as_str()))
                    }
                    _ => false,
                });
                for letters in [4, 24] {
                    prop_assert!(probes(&token, letters).iter().any(finds), "{:?} in {:?}", token, words);
                }
            }
        }
    }
}
