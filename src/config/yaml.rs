//! Parses YAML the way Temporal's parser (go-yaml v3) does, and keeps line numbers. `file.rs` uses it for the dynamic
//! configuration file.
//!
//! go-yaml extends the YAML 1.2 core schema with merge keys (`<<`), `_` in numbers, and octal numbers with a leading
//! zero. It reads only the first document. `saphyr_parser` handles the syntax; this module builds the tree.

use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;

use saphyr_parser::{Event, Parser, ScalarStyle, Tag};
use serde_json::Value;

use super::problem::{Problem, Severity};

/// Maximum nesting of lists and mappings. A realistic file has five levels.
const DEPTH_MAX: usize = 20;
/// Aliases may expand to `NODES_MAX` nodes, plus `NODES_PER_BYTE` for each byte of the file.
const NODES_MAX: usize = 10_000;
const NODES_PER_BYTE: usize = 4;

/// A value and the line on which it starts. Cheap to clone: an alias shares the value of its anchor.
#[derive(Debug, Clone)]
pub struct Node {
    pub line: usize,
    pub data: Rc<Data>,
    /// Number of nodes once all aliases are expanded. A long scalar counts as several.
    weight: usize,
    /// Nesting depth once all aliases are expanded.
    depth: usize,
}

#[derive(Debug)]
pub enum Data {
    Scalar(Value),
    List(Vec<Node>),
    /// The fields in file order, including duplicates, followed by the fields from merge keys.
    Map(Vec<Field>),
}

#[derive(Debug, Clone)]
pub struct Field {
    pub line: usize,
    pub name: Rc<str>,
    pub value: Node,
}

impl Node {
    pub fn to_json(&self) -> Value {
        match &*self.data {
            Data::Scalar(value) => value.clone(),
            Data::List(items) => items.iter().map(Self::to_json).collect(),
            Data::Map(fields) => fields
                .iter()
                .map(|field| (field.name.to_string(), field.value.to_json()))
                .collect(),
        }
    }

    /// Returns the fields of a mapping. Null counts as an empty mapping.
    pub fn fields(&self) -> Option<&[Field]> {
        match &*self.data {
            Data::Map(fields) => Some(fields),
            Data::Scalar(Value::Null) => Some(&[]),
            Data::Scalar(_) | Data::List(_) => None,
        }
    }

    /// Returns the items of a list. Null counts as an empty list.
    pub fn items(&self) -> Option<&[Self]> {
        match &*self.data {
            Data::List(items) => Some(items),
            Data::Scalar(Value::Null) => Some(&[]),
            Data::Scalar(_) | Data::Map(_) => None,
        }
    }
}

/// Returns the first document of a YAML text as JSON, or `None` if the text is invalid or empty.
pub fn yaml_to_json(text: &str) -> Option<Value> {
    let document = parse(text, &mut Vec::new()).ok()??;
    Some(document.to_json())
}

/// Parses the first document, if there is one. Adds a warning to `problems` if a later document is not empty.
///
/// # Errors
/// The text is not valid YAML, is nested too deeply, or its aliases expand to too much data.
pub fn parse(text: &str, problems: &mut Vec<Problem>) -> Result<Option<Node>, Problem> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    build(text, problems).or_else(|problem| {
        let relaxed = with_standard_spacing(text);
        if relaxed == text {
            Err(problem)
        } else {
            build(&relaxed, problems)
        }
    })
}

/// Adds the whitespace that the standard requires but go-yaml does not, without changing line numbers:
/// - indentation for the continuation lines of `[…]`, `{…}` and quoted strings;
/// - a space before a comment;
/// - a space between a colon and a tab.
fn with_standard_spacing(text: &str) -> String {
    const INDENT_MAX: usize = 64;
    let mut out = String::with_capacity(text.len());
    let mut brackets = 0_usize;
    let mut quote = None;
    let mut indent = 0;
    for line in text.split_inclusive('\n') {
        if brackets == 0 && quote.is_none() {
            indent = (line.len() - line.trim_start_matches([' ', '-']).len() + 1).min(INDENT_MAX);
        } else {
            out.extend(std::iter::repeat_n(' ', indent));
        }
        // The previous character, and the last one that is not white space.
        let mut previous = ' ';
        let mut last = ',';
        let mut chars = line.chars();
        while let Some(c) = chars.next() {
            let starts_value = matches!(last, ',' | ':' | '-' | '[' | '{');
            match (quote, c) {
                (Some('"'), '\\') => {
                    out.push(c);
                    out.extend(chars.next());
                    continue;
                }
                (Some(open), _) if c == open => quote = None,
                (Some(_), _) => {}
                (None, '#') if previous.is_whitespace() || matches!(previous, '"' | '\'' | ']' | '}') => {
                    out.push_str(if previous.is_whitespace() { "#" } else { " #" });
                    out.push_str(chars.as_str());
                    break;
                }
                // Two consecutive single quotes are an escaped quote, so the string continues.
                (None, '"' | '\'') if starts_value || previous == c => quote = Some(c),
                (None, '[' | '{') if starts_value || brackets > 0 => brackets += 1,
                (None, ']' | '}') => brackets = brackets.saturating_sub(1),
                (None, '\t') if previous == ':' => out.push(' '),
                (None, _) => {}
            }
            out.push(c);
            previous = c;
            last = if c.is_whitespace() { last } else { c };
        }
    }
    out
}

fn build(text: &str, problems: &mut Vec<Problem>) -> Result<Option<Node>, Problem> {
    let weight_max = NODES_MAX + NODES_PER_BYTE * text.len();
    let mut builder = Builder {
        open: Vec::new(),
        anchors: HashMap::new(),
        weight: 0,
        weight_max,
    };
    let mut root = None;
    for event in Parser::new_from_str(text) {
        let (line, event) = match event {
            Ok((event, span)) => (span.start.line(), Ok(event)),
            Err(error) => (error.marker().line(), Err(error)),
        };
        let error = |message: &str| Problem::new(Severity::Error, Some(line), "", message);
        match (event, &root) {
            (Ok(Event::Nothing | Event::StreamStart | Event::StreamEnd), _) => {}
            (Ok(Event::DocumentStart(_) | Event::DocumentEnd), _) => {}
            (Ok(event), None) => root = builder.take(event, line).map_err(error)?,
            (Err(scan), None) => return Err(error(&format!("invalid YAML: {}", scan.info()))),
            (Ok(Event::Scalar(text, ..)), Some(_)) if resolve(&text).is_null() => {}
            (_, Some(_)) => {
                let message = "only the first YAML document is read: everything from here on is ignored";
                problems.push(Problem::new(Severity::Warning, Some(line), "", message));
                break;
            }
        }
    }
    Ok(root)
}

struct Builder {
    /// The stack of unfinished lists and mappings, as (line, anchor, children so far).
    open: Vec<(usize, usize, Vec<Node>)>,
    anchors: HashMap<usize, Node>,
    weight: usize,
    weight_max: usize,
}

impl Builder {
    /// Consumes one event. Returns the root node if the event completes it.
    fn take(&mut self, event: Event<'_>, line: usize) -> Result<Option<Node>, &'static str> {
        const TOO_DEEP: &str = "lists and mappings are nested too deeply";
        let (node, anchor) = match event {
            Event::SequenceStart(anchor, _) | Event::MappingStart(anchor, _) => {
                self.open.push((line, anchor, Vec::new()));
                return if self.open.len() > DEPTH_MAX {
                    Err(TOO_DEEP)
                } else {
                    Ok(None)
                };
            }
            Event::SequenceEnd | Event::MappingEnd => {
                let (line, anchor, children) = self.open.pop().ok_or("invalid YAML")?;
                let weight = 1 + children.iter().map(|child| child.weight).sum::<usize>();
                let depth = 1 + children.iter().map(|child| child.depth).max().unwrap_or(0);
                let data = if event == Event::MappingEnd {
                    mapping(&children)?
                } else {
                    Data::List(children)
                };
                (
                    Node {
                        line,
                        data: Rc::new(data),
                        weight,
                        depth,
                    },
                    anchor,
                )
            }
            Event::Scalar(text, style, anchor, tag) => {
                let data = Rc::new(Data::Scalar(scalar(&text, style, tag.as_deref())));
                (
                    Node {
                        line,
                        data,
                        weight: 1 + text.len() / 32,
                        depth: 0,
                    },
                    anchor,
                )
            }
            Event::Alias(anchor) => {
                let node = self.anchors.get(&anchor).ok_or("an anchor contains itself")?;
                self.weight += node.weight;
                (Node { line, ..node.clone() }, 0)
            }
            _ => return Ok(None),
        };
        if self.weight > self.weight_max {
            return Err("aliases expand to too much data");
        }
        if self.open.len() + node.depth > DEPTH_MAX {
            return Err(TOO_DEEP);
        }
        // The parser reports a node without an anchor as anchor 0.
        if anchor != 0 {
            self.anchors.insert(anchor, node.clone());
        }
        let Some((.., children)) = self.open.last_mut() else {
            return Ok(Some(node));
        };
        children.push(node);
        Ok(None)
    }
}

/// Builds a mapping from alternating keys and values. Explicit fields override merged ones, and earlier merges override
/// later ones.
fn mapping(children: &[Node]) -> Result<Data, &'static str> {
    let mut fields = Vec::new();
    let mut merged = Vec::new();
    for [name, value] in children.as_chunks().0 {
        let text: Rc<str> = match &*name.data {
            Data::Scalar(Value::String(text)) => text.as_str().into(),
            Data::Scalar(other) => other.to_string().into(),
            Data::List(_) | Data::Map(_) => return Err("a key of a mapping is itself a list or a mapping"),
        };
        if &*text != "<<" {
            fields.push(Field {
                line: name.line,
                name: text,
                value: value.clone(),
            });
            continue;
        }
        for source in value.items().unwrap_or(std::slice::from_ref(value)) {
            merged.extend_from_slice(
                source
                    .fields()
                    .ok_or("the value of << is not a mapping or a list of mappings")?,
            );
        }
    }
    let mut names: BTreeSet<Rc<str>> = fields.iter().map(|field| Rc::clone(&field.name)).collect();
    fields.extend(merged.into_iter().filter(|field| names.insert(Rc::clone(&field.name))));
    Ok(Data::Map(fields))
}

fn scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Value {
    let is_resolved = match tag {
        Some(tag) => matches!(tag.suffix.as_str(), "int" | "float" | "bool" | "null"),
        None => style == ScalarStyle::Plain,
    };
    if is_resolved { resolve(text) } else { Value::from(text) }
}

/// Converts an unquoted scalar to null, a boolean, a number or a string.
fn resolve(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "true" | "True" | "TRUE" => Value::Bool(true),
        "false" | "False" | "FALSE" => Value::Bool(false),
        _ => number(text).unwrap_or_else(|| Value::from(text)),
    }
}

fn number(text: &str) -> Option<Value> {
    if !text.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '+' | '-' | '.')) {
        return None;
    }
    let plain = text.replace('_', "").to_ascii_lowercase();
    let unsigned = plain.strip_prefix(['+', '-']).unwrap_or(&plain);
    let prefixes = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8), ("", 10)];
    let (digits, radix) = prefixes
        .iter()
        .find_map(|(prefix, radix)| Some((unsigned.strip_prefix(prefix)?, *radix)))?;
    let magnitude = if unsigned == "0" {
        Some(0)
    } else {
        u64::from_str_radix(digits, radix).ok()
    };
    let integer = match magnitude {
        Some(magnitude) if plain.starts_with('-') => 0_i64.checked_sub_unsigned(magnitude).map(Value::from),
        magnitude => magnitude.map(Value::from),
    };
    integer.or_else(|| {
        plain
            .parse::<f64>()
            .ok()
            .filter(|float| float.is_finite())
            .map(Value::from)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn json_of(text: &str) -> Result<Value, String> {
        let root = parse(text, &mut Vec::new()).map_err(|problem| problem.message)?;
        Ok(root.map_or_default(|root| root.to_json()))
    }

    #[test]
    fn scalars_are_resolved_as_go_resolves_them() {
        let text = "[80_000, 0x10, 0o17, 017, 0b11, 09, 0, -5, +5, 3.145728e+06, .5, '900', !!int '7', !!str 7, 10s, yes, ~, TRUE]";
        let expected = json!([
            80_000,
            16,
            15,
            15,
            3,
            9.0,
            0,
            -5,
            5,
            3_145_728.0,
            0.5,
            "900",
            7,
            "7",
            "10s",
            "yes",
            null,
            true
        ]);
        assert_eq!(json_of(text), Ok(expected));
    }

    #[test]
    fn anchors_and_merge_keys_are_expanded() {
        let text = "\u{feff}a: &a {x: 1, y: 1}\nb: &b {y: 2, z: 2}\nc: {<<: [*a, *b], x: 3}\nd: {<<: *b}";
        let root = json_of(text).expect("valid");
        assert_eq!(
            (&root["c"], &root["d"]),
            (&json!({"x": 3, "y": 1, "z": 2}), &json!({"y": 2, "z": 2}))
        );
    }

    #[test]
    fn spacing_that_go_accepts_is_accepted() {
        for (text, expected) in [
            (
                "k:\n  - v: [\n    a, 'b'']' # ]\n  ]\nl: it's\n",
                json!({"k": [{"v": ["a", "b']"]}], "l": "it's"}),
            ),
            (
                "k:\n- v: {\n  \"a\\\"}\": 3\n}\n- 4",
                json!({"k": [{"v": {"a\"}": 3}}, 4]}),
            ),
            ("k: [\n{v: 5}\n]\n", json!({"k": [{"v": 5}]})),
            (
                "k:\t5\nl: 'a'# note\nm: {}#note\nn: a#b",
                json!({"k": 5, "l": "a", "m": {}, "n": "a#b"}),
            ),
            ("k:\n  - v: \"a\nb\"\n", json!({"k": [{"v": "a b"}]})),
        ] {
            assert_eq!(json_of(text), Ok(expected), "{text:?}");
        }
    }

    #[test]
    fn expansion_and_depth_are_limited() {
        let level = |n: usize| format!("k{n}: &a{n} [{}]\n", vec![format!("*a{}", n - 1); 9].join(","));
        let bomb = format!("k0: &a0 [x]\n{}", (1..15).map(level).collect::<String>());
        assert_eq!(json_of(&bomb), Err("aliases expand to too much data".into()));
        let tower: String = (1..50).map(|n| format!("k{n}: &a{n} [*a{}]\n", n - 1)).collect();
        for deep in [format!("k0: &a0 x\n{tower}"), "- ".repeat(100_000)] {
            assert_eq!(json_of(&deep), Err("lists and mappings are nested too deeply".into()));
        }
        assert!(json_of("&a [*a]").is_err());
    }
}
