//! The lexer, which splits a query into tokens and records their positions. The parser in `syntax.rs` calls it.

use super::FilterError;

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Token {
    /// A column name, with or without backticks.
    Name(String),
    Keyword(Keyword),
    Text(String),
    Int(i64),
    Float(f64),
    Equal,
    NotEqual,
    Less,
    LessEqual,
    Greater,
    GreaterEqual,
    Open,
    Close,
    Comma,
    Semicolon,
    /// An arithmetic operator or `*`. Only the sign of a number is valid; the parser rejects the rest.
    Sign(char),
    End,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Keyword {
    And,
    Or,
    Not,
    In,
    Between,
    Is,
    Null,
    Like,
    StartsWith,
    Group,
    Order,
    By,
    Asc,
    Desc,
    Limit,
    Where,
    Select,
    True,
    False,
}

const KEYWORDS: [(&str, Keyword); 19] = [
    ("and", Keyword::And),
    ("or", Keyword::Or),
    ("not", Keyword::Not),
    ("in", Keyword::In),
    ("between", Keyword::Between),
    ("is", Keyword::Is),
    ("null", Keyword::Null),
    ("like", Keyword::Like),
    ("starts_with", Keyword::StartsWith),
    ("group", Keyword::Group),
    ("order", Keyword::Order),
    ("by", Keyword::By),
    ("asc", Keyword::Asc),
    ("desc", Keyword::Desc),
    ("limit", Keyword::Limit),
    ("where", Keyword::Where),
    ("select", Keyword::Select),
    ("true", Keyword::True),
    ("false", Keyword::False),
];

impl Token {
    /// Returns the token's text for an "expected ..." message. Empty for tokens that the parser never requires.
    pub fn text(&self) -> &'static str {
        match self {
            Self::Keyword(keyword) => keyword.text(),
            Self::Open => "(",
            Self::Close => ")",
            _ => "",
        }
    }
}

impl Keyword {
    pub fn text(self) -> &'static str {
        KEYWORDS
            .iter()
            .find(|(_, keyword)| *keyword == self)
            .map_or("", |(text, _)| text)
    }
}

/// Returns whether `name` must be put in backticks to be parsed as a column name.
pub(super) fn needs_quotes(name: &str) -> bool {
    let mut chars = name.chars();
    let plain = chars.next().is_some_and(starts_name) && chars.all(continues_name);
    !plain || keyword(name).is_some()
}

/// The position just after a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// Byte position, counted from 1, in the SQL statement that Temporal builds around the query. Temporal's error
    /// messages report this position.
    pub statement_bytes: usize,
    /// Number of characters from the start of the query.
    pub query_chars: usize,
}

/// Splits a query into at most `tokens_max` tokens, followed by `End`. Each comes with the position just after it.
pub(super) fn tokenize(query: &str, tokens_max: usize) -> Result<Vec<(Position, Token)>, FilterError> {
    let spaces = query.chars().take_while(|c| c.is_whitespace()).count();
    let query = query.trim();
    let position = Position {
        statement_bytes: 1 + sql_prefix_len(query),
        query_chars: spaces,
    };
    let mut lexer = Lexer {
        rest: query.chars().peekable(),
        position,
    };
    let mut tokens = Vec::new();
    loop {
        lexer.skip_space()?;
        let token = lexer.token()?;
        let last = token == Token::End;
        if last && tokens.is_empty() && !query.is_empty() {
            // Reject a query that holds only comments. Treating it as empty would select every execution.
            return Err(malformed(
                "syntax error",
                lexer.position,
                "",
                "the name of an attribute",
            ));
        }
        if !last && tokens.len() == tokens_max {
            return Err(FilterError::TooLarge {
                what: "tokens",
                limit: tokens_max,
            });
        }
        tokens.push((lexer.position, token));
        if last {
            return Ok(tokens);
        }
    }
}

/// Returns the length in bytes of the SQL that Temporal puts before the query.
fn sql_prefix_len(query: &str) -> usize {
    const STATEMENT: &str = "select * from table1 ";
    const WHERE: &str = "where ";
    let begins = |clause: &str| {
        query
            .get(..clause.len())
            .is_some_and(|start| start.eq_ignore_ascii_case(clause))
    };
    let has_condition = !query.is_empty() && !begins("order by") && !begins("group by");
    STATEMENT.len() + if has_condition { WHERE.len() } else { 0 }
}

struct Lexer<'a> {
    rest: std::iter::Peekable<std::str::Chars<'a>>,
    position: Position,
}

impl Lexer<'_> {
    fn next(&mut self) -> Option<char> {
        let next = self.rest.next()?;
        self.position.statement_bytes += next.len_utf8();
        self.position.query_chars += 1;
        Some(next)
    }

    fn eat(&mut self, wanted: char) -> bool {
        let found = self.rest.peek() == Some(&wanted);
        if found {
            self.next();
        }
        found
    }

    fn next_if(&mut self, wanted: impl Fn(char) -> bool) -> Option<char> {
        if self.rest.peek().is_some_and(|next| wanted(*next)) {
            self.next()
        } else {
            None
        }
    }

    /// Skips white space and comments: `--`, `//` or `#` to the end of the line, and `/* */`.
    fn skip_space(&mut self) -> Result<(), FilterError> {
        loop {
            while self.next_if(char::is_whitespace).is_some() {}
            let mut ahead = self.rest.clone();
            match (ahead.next(), ahead.next(), ahead.next()) {
                (Some('#'), ..) | (Some('-'), Some('-'), _) | (Some('/'), Some('/'), _) => {
                    while self.next_if(|c| c != '\n').is_some() {}
                }
                // MySQL executes the content of `/*! */` comments, so skipping one would drop a condition. Reject it
                // instead.
                (Some('/'), Some('*'), Some('!')) => return Err(FilterError::NotSupported("'/*!' comment".into())),
                (Some('/'), Some('*'), _) => self.skip_block_comment()?,
                _ => return Ok(()),
            }
        }
    }

    fn skip_block_comment(&mut self) -> Result<(), FilterError> {
        self.next();
        self.next();
        while let Some(c) = self.next() {
            if c == '*' && self.eat('/') {
                return Ok(());
            }
        }
        Err(malformed("syntax error", self.position, "", "*/"))
    }

    fn token(&mut self) -> Result<Token, FilterError> {
        let Some(first) = self.next() else {
            return Ok(Token::End);
        };
        Ok(match first {
            '(' => Token::Open,
            ')' => Token::Close,
            ',' => Token::Comma,
            '=' => Token::Equal,
            '!' if self.eat('=') => Token::NotEqual,
            '<' if self.eat('=') => Token::LessEqual,
            '<' if self.eat('>') => Token::NotEqual,
            '<' => Token::Less,
            '>' if self.eat('=') => Token::GreaterEqual,
            '>' => Token::Greater,
            '&' if self.eat('&') => Token::Keyword(Keyword::And),
            '|' if self.eat('|') => Token::Keyword(Keyword::Or),
            '\'' | '"' => Token::Text(self.quoted(first)?),
            '`' => Token::Name(self.back_ticked()?),
            '-' if self.rest.peek().is_some_and(|c| c.is_ascii_digit() || *c == '.') => {
                self.number(String::from('-'))?
            }
            '.' if self.rest.peek().is_some_and(char::is_ascii_digit) => self.number(String::from('.'))?,
            c if c.is_ascii_digit() => self.number(String::from(c))?,
            c if starts_name(c) => self.name(c),
            '-' | '+' | '*' | '/' | '%' => Token::Sign(first),
            ';' => Token::Semicolon,
            '!' => return Err(self.error("")),
            other => return Err(self.error(&other.to_string())),
        })
    }

    fn name(&mut self, first: char) -> Token {
        let mut name = String::from(first);
        while let Some(c) = self.next_if(continues_name) {
            name.push(c);
        }
        keyword(&name).map_or(Token::Name(name), Token::Keyword)
    }

    fn number(&mut self, mut text: String) -> Result<Token, FilterError> {
        while let Some(c) = self.next_if(|c| c.is_ascii_alphanumeric() || c == '.') {
            text.push(c);
            if matches!(c, 'e' | 'E') && self.rest.peek().is_some_and(|c| matches!(c, '-' | '+')) {
                text.extend(self.next());
            }
        }
        if let Ok(int) = text.parse() {
            return Ok(Token::Int(int));
        }
        match text.parse::<f64>() {
            Ok(float) if float.is_finite() => Ok(Token::Float(float)),
            _ => Err(self.error(&text)),
        }
    }

    /// Reads the rest of a string literal. A quote is escaped by doubling it or with a backslash.
    fn quoted(&mut self, quote: char) -> Result<String, FilterError> {
        let mut text = String::new();
        while let Some(c) = self.next() {
            if c == quote {
                if !self.eat(quote) {
                    return Ok(text);
                }
                text.push(quote);
            } else if c == '\\' {
                let escaped = self.next().ok_or_else(|| self.error(&text))?;
                text.push(match escaped {
                    '0' => '\0',
                    'b' => '\u{8}',
                    'n' => '\n',
                    'r' => '\r',
                    't' => '\t',
                    'Z' => '\u{1a}',
                    other => other,
                });
            } else {
                text.push(c);
            }
        }
        Err(self.error(&text))
    }

    fn back_ticked(&mut self) -> Result<String, FilterError> {
        let mut name = String::new();
        while let Some(c) = self.next() {
            if c == '`' && !self.eat('`') {
                return if name.is_empty() { Err(self.error("")) } else { Ok(name) };
            }
            name.push(c);
        }
        Err(self.error(&name))
    }

    /// Returns a syntax error for the invalid token that ends at the current position.
    fn error(&self, token: &str) -> FilterError {
        malformed("syntax error", self.position, token, "")
    }
}

/// Builds a [`FilterError::Malformed`]. `near` is truncated to keep the message short.
pub(super) fn malformed(reason: &'static str, position: Position, near: &str, expected: &str) -> FilterError {
    const NEAR_CHARS: usize = 60;
    let near = if near.is_empty() {
        String::new()
    } else {
        format!(" near '{}'", near.chars().take(NEAR_CHARS).collect::<String>())
    };
    let read = position.query_chars;
    let expected = if expected.is_empty() {
        String::new()
    } else {
        format!(": expected {expected}")
    };
    let help = format!(" ({read} characters into the query{expected})");
    FilterError::Malformed {
        reason,
        position: position.statement_bytes,
        near,
        help,
    }
}

fn keyword(name: &str) -> Option<Keyword> {
    KEYWORDS
        .iter()
        .find(|(text, _)| name.eq_ignore_ascii_case(text))
        .map(|(_, keyword)| *keyword)
}

fn starts_name(c: char) -> bool {
    c.is_ascii_alphabetic() || c == '_' || c == '@'
}

fn continues_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '_' | '@' | '$' | '.')
}
