//! Spells the names of enum values as Temporal does in messages, links and metric labels.

/// Converts `UPPER_SNAKE` to `UpperSnake`.
pub fn camel(upper_snake: &str) -> String {
    let mut text = String::with_capacity(upper_snake.len());
    for word in upper_snake.split('_') {
        let mut chars = word.chars();
        text.extend(chars.next());
        text.push_str(&chars.as_str().to_ascii_lowercase());
    }
    text
}
