//! Suggests the name that a misspelled attribute or status probably means.

/// Longer text is not a misspelled name, and would be costly to compare.
const NAME_BYTES_MAX: usize = 100;
/// The least share of letters that a typo leaves intact.
const SIMILARITY_MIN: f64 = 0.75;

/// Returns the end of an error message that suggests one of `known`, or nothing if none resembles `written`.
pub(super) fn suggestion(written: &str, known: &[&str]) -> String {
    if !(2..=NAME_BYTES_MAX).contains(&written.len()) {
        return String::new();
    }
    let fold = |name: &str| name.to_lowercase().replace(['_', ' '], "");
    let written = fold(written);
    let find = |resembles: &dyn Fn(&str) -> bool| known.iter().find(|name| resembles(&fold(name)));
    find(&|name| name == written)
        .or_else(|| find(&|name| name.ends_with(&written)))
        .or_else(|| find(&|name| strsim::normalized_damerau_levenshtein(name, &written) >= SIMILARITY_MIN))
        .map_or_default(|name| format!(" (did you mean '{name}'?)"))
}
