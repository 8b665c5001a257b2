//! Keeps out three idioms that make code shorter and harder to read.
//!
//! The check works on tokens, so it ignores comments and strings, and also sees the code inside macro calls.

use proc_macro2::{Delimiter, TokenStream, TokenTree};

use crate::{assert_none, sources};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Idiom {
    /// `let (a, b) = (x, y);` or `(a, b) = (x, y);`
    ParallelAssignment,
    /// `option.filter(|_| condition)`
    FilterAsCondition,
    /// `|it| it.name`
    NamedIt,
}

impl Idiom {
    fn remedy(self) -> &'static str {
        match self {
            Self::ParallelAssignment => "give each binding or assignment a statement of its own",
            Self::FilterAsCondition => "this closure ignores its argument, so write the condition as an `if`",
            Self::NamedIt => "replace `it` with a name that says what the value is",
        }
    }
}

#[test]
fn sources_avoid_compressed_idioms() {
    let mut found = Vec::new();
    for (name, text) in sources() {
        for (line, idiom) in idioms_in(&text) {
            found.push(format!("{name}:{line}: {}", idiom.remedy()));
        }
    }
    assert_none(found);
}

#[test]
fn finds_each_idiom() {
    let cases = [
        ("let (a, b) = (x, y);", Idiom::ParallelAssignment),
        ("let (mut a, b): (u8, u8) = (f(1, 2), y);", Idiom::ParallelAssignment),
        (
            "select! { _ = x => { (self.a, self.b) = (x, y); } }",
            Idiom::ParallelAssignment,
        ),
        ("hold.filter(|_| !force)", Idiom::FilterAsCondition),
        ("hold.filter(move |_hold| !force)", Idiom::FilterAsCondition),
        ("hold.is_some_and(|_| !force)", Idiom::FilterAsCondition),
        ("runs.map(|it| 1)", Idiom::NamedIt),
        ("runs.map(|(_, &it)| 1)", Idiom::NamedIt),
    ];
    for (source, idiom) in cases {
        assert_eq!(idioms_in(source), [(1, idiom)], "{source}");
    }
}

#[test]
fn accepts_similar_code() {
    let sources = [
        "let (a, b) = pair;",
        "let (a, b) = (1..5).partition(is_even);",
        "let pair = (x, y);",
        "let pair: (u8, u8) = (x, y);",
        "let (Some(a), Some(b)) = (x, y) else { return };",
        "*map.entry(a, b) = (x, y);",
        "let same = (a, b) == (x, y);",
        "pairs.filter(|(_, value)| *value > 0)",
        "print(\"|it| .filter(|_| a)\") // let (a, b) = (x, y);",
    ];
    for source in sources {
        assert_eq!(idioms_in(source), [], "{source}");
    }
}

/// Returns each idiom in `source`, with the number of its line.
fn idioms_in(source: &str) -> Vec<(usize, Idiom)> {
    let mut found = Vec::new();
    search(source.parse().expect("the source is valid Rust"), &mut found);
    found
}

fn search(stream: TokenStream, found: &mut Vec<(usize, Idiom)>) {
    let tokens: Vec<TokenTree> = stream.into_iter().collect();
    for (index, token) in tokens.iter().enumerate() {
        let (before, rest) = tokens.split_at(index);
        let line = token.span().start().line;

        if is_word(token, "it") {
            found.push((line, Idiom::NamedIt));
        }
        if is_filter_as_condition(rest) {
            found.push((line, Idiom::FilterAsCondition));
        }
        if may_precede_target(before.last()) && is_parallel_assignment(rest) {
            found.push((line, Idiom::ParallelAssignment));
        }
        if let TokenTree::Group(group) = token {
            search(group.stream(), found);
        }
    }
}

/// Returns whether `tokens` begin with a call such as `.filter(|_| …)`.
fn is_filter_as_condition(tokens: &[TokenTree]) -> bool {
    let [dot, method, TokenTree::Group(arguments), ..] = tokens else {
        return false;
    };
    let methods = ["filter", "take_if", "is_some_and", "is_none_or", "is_ok_and"];
    if !is_punctuation(dot, '.') || !methods.iter().any(|name| is_word(method, name)) {
        return false;
    }

    let closure: Vec<TokenTree> = arguments
        .stream()
        .into_iter()
        .skip_while(|token| is_word(token, "move"))
        .collect();
    match closure.as_slice() {
        [open, TokenTree::Ident(parameter), close, ..] => {
            is_punctuation(open, '|') && parameter.to_string().starts_with('_') && is_punctuation(close, '|')
        }
        _ => false,
    }
}

/// Returns whether the target of a `let` or of an assignment can follow `previous`.
fn may_precede_target(previous: Option<&TokenTree>) -> bool {
    match previous {
        None => true,
        Some(TokenTree::Group(group)) => group.delimiter() == Delimiter::Brace,
        Some(token) => is_word(token, "let") || is_punctuation(token, ';'),
    }
}

/// Returns whether `tokens` begin with a statement that assigns one tuple to another.
fn is_parallel_assignment(tokens: &[TokenTree]) -> bool {
    match tokens {
        [target, equals, value, end, ..] if is_punctuation(equals, '=') => {
            is_tuple(target) && is_tuple(value) && is_punctuation(end, ';')
        }
        [target, colon, _type, equals, value, end, ..] if is_punctuation(colon, ':') => {
            is_tuple(target) && is_punctuation(equals, '=') && is_tuple(value) && is_punctuation(end, ';')
        }
        _ => false,
    }
}

fn is_tuple(token: &TokenTree) -> bool {
    let TokenTree::Group(group) = token else {
        return false;
    };
    group.delimiter() == Delimiter::Parenthesis && group.stream().into_iter().any(|inner| is_punctuation(&inner, ','))
}

fn is_word(token: &TokenTree, word: &str) -> bool {
    matches!(token, TokenTree::Ident(identifier) if identifier == word)
}

fn is_punctuation(token: &TokenTree, character: char) -> bool {
    matches!(token, TokenTree::Punct(punctuation) if punctuation.as_char() == character)
}
