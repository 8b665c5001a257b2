//! The query parser. It builds a syntax tree and does not look up attribute names or types.
//!
//! ```text
//! query := [expr] [GROUP BY name] [ORDER BY name [ASC|DESC] {, name [ASC|DESC]}]
//! expr  := term {OR term}          term := factor {AND factor}          factor := NOT factor | (expr) | test
//! test  := name (= != <> < <= > >=) value          | name [NOT] IN (value {, value})
//!        | name [NOT] BETWEEN value AND value      | name [NOT] STARTS_WITH value          | name IS [NOT] NULL
//! ```
//!
//! The worker list and workflow rules have their own attributes, and evaluate this tree directly.

use super::FilterError;
use super::lex::{Keyword, Position, Word, malformed, words};

/// Limits on the size of a query's text.
struct Limits {
    bytes: usize,
    /// Maximum number of names, values, keywords and punctuation marks. This bounds the parser's memory.
    tokens: usize,
    /// Maximum nesting of parentheses and negations.
    depth: usize,
}

/// Maximum tokens in a user's query.
pub(super) const TOKENS_MAX: usize = 128 << 10;
/// Large enough for an IN list of 50,000 UUIDs.
const QUERY: Limits = Limits { bytes: 2 << 20, tokens: TOKENS_MAX, depth: 200 };
/// Predicates have a lower limit because they are evaluated as written, without an index.
const PREDICATE: Limits = Limits { bytes: 256 << 10, ..QUERY };
/// Printing a filter adds a type to each name, parentheses around each AND and OR, and a NOT to each negative test.
const PRINTED: Limits = Limits { bytes: 4 * QUERY.bytes, tokens: 2 * QUERY.tokens, depth: 3 * QUERY.depth };

/// The syntax tree of a query.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Query {
    /// The `WHERE` condition, if any.
    pub condition: Option<Expr>,
    /// The column names after `GROUP BY`.
    pub group_by: Vec<String>,
    /// The keys after `ORDER BY`.
    pub order_by: Vec<OrderBy>,
}

/// One `ORDER BY` key, as written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OrderBy {
    /// The column name.
    pub name: String,
    /// Whether `DESC` follows the name.
    pub descending: bool,
}

/// A boolean expression, as written.
#[derive(Debug, Clone, PartialEq)]
pub enum Expr {
    /// Two or more operands joined by `AND`.
    And(Vec<Expr>),
    /// Two or more operands joined by `OR`.
    Or(Vec<Expr>),
    /// `NOT` and its operand.
    Not(Box<Expr>),
    /// A single comparison.
    Test(Test),
}

/// A comparison of one column with literals.
#[derive(Debug, Clone, PartialEq)]
pub struct Test {
    /// The column name, as written.
    pub name: String,
    /// The comparison operator.
    pub operator: Operator,
    /// The operands: one or more for `IN`, two for `BETWEEN`, none for `IS NULL`, and otherwise one.
    pub literals: Vec<Literal>,
}

/// A constant in a query.
#[derive(Debug, Clone, PartialEq)]
pub enum Literal {
    /// A quoted string, with its escapes decoded.
    Text(String),
    /// An integer that fits in 64 bits.
    Int(i64),
    /// Any other finite number.
    Float(f64),
    /// `true` or `false`.
    Bool(bool),
}

/// A comparison operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operator {
    /// `=`
    Equal,
    /// `!=` or `<>`
    NotEqual,
    /// `<`
    Less,
    /// `<=`
    LessEqual,
    /// `>`
    Greater,
    /// `>=`
    GreaterEqual,
    /// `IN`
    In,
    /// `NOT IN`
    NotIn,
    /// `BETWEEN`
    Between,
    /// `NOT BETWEEN`
    NotBetween,
    /// `STARTS_WITH`
    StartsWith,
    /// `NOT STARTS_WITH`
    NotStartsWith,
    /// `LIKE`, which visibility queries do not support.
    Like,
    /// `NOT LIKE`, which visibility queries do not support.
    NotLike,
    /// `IS NULL`
    IsNull,
    /// `IS NOT NULL`
    IsNotNull,
}

impl Operator {
    /// Returns the operator's spelling in error messages.
    pub fn text(self) -> &'static str {
        match self {
            Self::Equal => "=",
            Self::NotEqual => "!=",
            Self::Less => "<",
            Self::LessEqual => "<=",
            Self::Greater => ">",
            Self::GreaterEqual => ">=",
            Self::In => "IN",
            Self::NotIn => "NOT IN",
            Self::Between => "BETWEEN",
            Self::NotBetween => "NOT BETWEEN",
            Self::StartsWith => "STARTS_WITH",
            Self::NotStartsWith => "NOT STARTS_WITH",
            Self::Like => "LIKE",
            Self::NotLike => "NOT LIKE",
            Self::IsNull => "IS NULL",
            Self::IsNotNull => "IS NOT NULL",
        }
    }
}

impl Query {
    /// Parses a user's query of at most 2 MiB.
    ///
    /// # Errors
    /// The query is malformed, incomplete, too large, or uses unsupported SQL; see [`FilterError`].
    pub fn parse(text: &str) -> Result<Self, FilterError> {
        Self::within(text, &QUERY)
    }

    /// Parses the condition of a workflow rule or a worker query, which may have at most 256 KiB.
    ///
    /// # Errors
    /// The same as for [`Query::parse`].
    pub fn parse_predicate(text: &str) -> Result<Self, FilterError> {
        Self::within(text, &PREDICATE)
    }

    /// Parses a printed filter.
    pub(super) fn parse_printed(text: &str) -> Result<Self, FilterError> {
        Self::within(text, &PRINTED)
    }

    fn within(text: &str, limits: &Limits) -> Result<Self, FilterError> {
        if text.len() > limits.bytes {
            return Err(FilterError::TooLarge { what: "bytes", limit: limits.bytes });
        }
        let mut parser = Parser { words: words(text, limits.tokens)?.into_iter().peekable(), depth_left: limits.depth };
        let mut query = Self::default();
        if !matches!(parser.peek(), Word::End | Word::Keyword(Keyword::Group | Keyword::Order | Keyword::Limit)) {
            query.condition = Some(parser.expr()?);
        }
        if parser.eat(Keyword::Group) {
            parser.expect(Keyword::By)?;
            query.group_by = parser.group_by()?;
        }
        if parser.eat(Keyword::Order) {
            parser.expect(Keyword::By)?;
            query.order_by = parser.order_by()?;
        }
        if parser.eat(Keyword::Limit) {
            return Err(FilterError::NotSupported("'LIMIT' clause".into()));
        }
        let is_over = parser.eat_word(&Word::Semicolon) || !query.group_by.is_empty() || !query.order_by.is_empty();
        let expected = if is_over { "the end" } else { "AND, OR, GROUP BY, ORDER BY or the end" };
        match parser.next() {
            (_, Word::End) => Ok(query),
            (position, word) => Err(unexpected(position, &word, expected)),
        }
    }
}

struct Parser {
    /// The remaining tokens. The last one is `Word::End`.
    words: std::iter::Peekable<std::vec::IntoIter<(Position, Word)>>,
    depth_left: usize,
}

impl Parser {
    fn peek(&mut self) -> &Word {
        self.words.peek().map_or(&Word::End, |(_, word)| word)
    }

    fn next(&mut self) -> (Position, Word) {
        self.words.next().unwrap_or((Position { of_statement: 0, of_query: 0 }, Word::End))
    }

    fn eat(&mut self, keyword: Keyword) -> bool {
        self.eat_word(&Word::Keyword(keyword))
    }

    fn eat_word(&mut self, wanted: &Word) -> bool {
        let found = self.peek() == wanted;
        if found {
            self.next();
        }
        found
    }

    fn expect(&mut self, keyword: Keyword) -> Result<(), FilterError> {
        self.expect_word(&Word::Keyword(keyword))
    }

    fn expect_word(&mut self, wanted: &Word) -> Result<(), FilterError> {
        match self.next() {
            (_, word) if word == *wanted => Ok(()),
            (position, word) => Err(unexpected(position, &word, wanted.text())),
        }
    }

    fn expr(&mut self) -> Result<Expr, FilterError> {
        let first = self.term()?;
        if !self.eat(Keyword::Or) {
            return Ok(first);
        }
        let mut any = vec![first, self.term()?];
        while self.eat(Keyword::Or) {
            any.push(self.term()?);
        }
        Ok(Expr::Or(any))
    }

    fn term(&mut self) -> Result<Expr, FilterError> {
        let first = self.factor()?;
        if !self.eat(Keyword::And) {
            return Ok(first);
        }
        let mut all = vec![first, self.factor()?];
        while self.eat(Keyword::And) {
            all.push(self.factor()?);
        }
        Ok(Expr::And(all))
    }

    fn factor(&mut self) -> Result<Expr, FilterError> {
        let Some(depth_left) = self.depth_left.checked_sub(1) else {
            let (position, _) = self.next();
            return Err(malformed("max nesting level reached", position, "", ""));
        };
        self.depth_left = depth_left;
        let factor = if self.eat(Keyword::Not) {
            Expr::Not(Box::new(self.factor()?))
        } else if self.eat_word(&Word::Open) {
            let inner = self.expr()?;
            self.expect_word(&Word::Close)?;
            inner
        } else {
            Expr::Test(self.test()?)
        };
        self.depth_left += 1;
        Ok(factor)
    }

    fn test(&mut self) -> Result<Test, FilterError> {
        let name = self.column()?;
        let not = self.eat(Keyword::Not);
        let (position, word) = self.next();
        let either = |positive, negative| if not { negative } else { positive };
        let operator = match word {
            Word::Keyword(Keyword::In) => either(Operator::In, Operator::NotIn),
            Word::Keyword(Keyword::Between) => either(Operator::Between, Operator::NotBetween),
            Word::Keyword(Keyword::StartsWith) => either(Operator::StartsWith, Operator::NotStartsWith),
            Word::Keyword(Keyword::Like) => either(Operator::Like, Operator::NotLike),
            word if not => return Err(unexpected(position, &word, "IN, BETWEEN, STARTS_WITH or LIKE")),
            Word::Keyword(Keyword::Is) => return self.null_test(name),
            Word::Equal => Operator::Equal,
            Word::NotEqual => Operator::NotEqual,
            Word::Less => Operator::Less,
            Word::LessEqual => Operator::LessEqual,
            Word::Greater => Operator::Greater,
            Word::GreaterEqual => Operator::GreaterEqual,
            Word::Open => return Err(FilterError::NotSupported("function expression".into())),
            Word::Sign(_) => return Err(no_column("*sqlparser.BinaryExpr")),
            Word::End
            | Word::Close
            | Word::Semicolon
            | Word::Keyword(Keyword::And | Keyword::Or | Keyword::Group | Keyword::Order) => {
                return Err(FilterError::Invalid("incomplete expression".into()));
            }
            word => return Err(unexpected(position, &word, "a comparison")),
        };
        let literals = match operator {
            Operator::In | Operator::NotIn => self.list()?,
            Operator::Between | Operator::NotBetween => {
                let from = self.literal()?;
                self.expect(Keyword::And)?;
                vec![from, self.literal()?]
            }
            Operator::Equal
            | Operator::NotEqual
            | Operator::Less
            | Operator::LessEqual
            | Operator::Greater
            | Operator::GreaterEqual
            | Operator::StartsWith
            | Operator::NotStartsWith
            | Operator::Like
            | Operator::NotLike => vec![self.literal()?],
            Operator::IsNull | Operator::IsNotNull => Vec::new(),
        };
        Ok(Test { name, operator, literals })
    }

    fn null_test(&mut self, name: String) -> Result<Test, FilterError> {
        let operator = if self.eat(Keyword::Not) { Operator::IsNotNull } else { Operator::IsNull };
        if self.eat(Keyword::Null) {
            return Ok(Test { name, operator, literals: Vec::new() });
        }
        Err(FilterError::Invalid("'IS' operator can only be used as 'IS NULL' or 'IS NOT NULL'".into()))
    }

    fn column(&mut self) -> Result<String, FilterError> {
        match self.next() {
            (_, Word::Name(name)) => Ok(name),
            (_, Word::Text(_) | Word::Int(_) | Word::Float(_)) => Err(no_column("*sqlparser.SQLVal")),
            (_, Word::Keyword(Keyword::True | Keyword::False)) => Err(no_column("sqlparser.BoolVal")),
            (_, Word::Keyword(Keyword::Select)) => Err(FilterError::NotSupported("subquery".into())),
            (position, word) => Err(unexpected(position, &word, "the name of an attribute")),
        }
    }

    fn list(&mut self) -> Result<Vec<Literal>, FilterError> {
        self.expect_word(&Word::Open)?;
        let mut literals = vec![self.literal()?];
        while self.eat_word(&Word::Comma) {
            literals.push(self.literal()?);
        }
        self.expect_word(&Word::Close)?;
        Ok(literals)
    }

    fn literal(&mut self) -> Result<Literal, FilterError> {
        match self.next() {
            (_, Word::Text(text)) => Ok(Literal::Text(text)),
            (_, Word::Int(int)) => Ok(Literal::Int(int)),
            (_, Word::Float(float)) => Ok(Literal::Float(float)),
            (_, Word::Keyword(Keyword::True)) => Ok(Literal::Bool(true)),
            (_, Word::Keyword(Keyword::False)) => Ok(Literal::Bool(false)),
            (_, Word::Name(_)) if *self.peek() == Word::Open => Err(FilterError::NotSupported("nested func".into())),
            (_, Word::Name(name)) => Err(FilterError::NotSupported(format!(
                "column name on the right side of comparison expression (did you forget to quote {name:?}?)"
            ))),
            (_, Word::Keyword(Keyword::Select)) => Err(FilterError::NotSupported("subquery".into())),
            (_, Word::Keyword(Keyword::Null)) => Err(no_value("*sqlparser.NullVal")),
            (_, Word::Sign(sign @ ('+' | '-'))) => self.signed(sign == '-'),
            (_, Word::Sign(_)) => Err(no_value("*sqlparser.BinaryExpr")),
            (position, word) => Err(unexpected(position, &word, "a value")),
        }
    }

    /// Parses the rest of a signed number, after its first sign.
    fn signed(&mut self, mut negative: bool) -> Result<Literal, FilterError> {
        loop {
            return match self.next().1 {
                Word::Sign(sign @ ('+' | '-')) => {
                    negative ^= sign == '-';
                    continue;
                }
                Word::Int(int) if negative => Ok(int.checked_neg().map_or(Literal::Float(-(int as f64)), Literal::Int)),
                Word::Int(int) => Ok(Literal::Int(int)),
                Word::Float(float) => Ok(Literal::Float(if negative { -float } else { float })),
                _ => Err(no_value("*sqlparser.UnaryExpr")),
            };
        }
    }

    fn group_by(&mut self) -> Result<Vec<String>, FilterError> {
        self.listed(Self::column)
    }

    fn order_by(&mut self) -> Result<Vec<OrderBy>, FilterError> {
        self.listed(|parser| {
            let name = parser.column()?;
            let descending = !parser.eat(Keyword::Asc) && parser.eat(Keyword::Desc);
            Ok(OrderBy { name, descending })
        })
    }

    fn listed<T>(&mut self, one: impl Fn(&mut Self) -> Result<T, FilterError>) -> Result<Vec<T>, FilterError> {
        let mut all = vec![one(self)?];
        while self.eat_word(&Word::Comma) {
            all.push(one(self)?);
        }
        Ok(all)
    }
}

/// Returns Temporal's error for a misplaced expression. `found` is the name of that node type in Temporal's SQL parser.
fn no_column(found: &str) -> FilterError {
    FilterError::Invalid(format!("must be a column name but was {found}"))
}

fn no_value(found: &str) -> FilterError {
    FilterError::Invalid(format!("unexpected value type {found}"))
}

/// Returns a syntax error for an unexpected token. The message quotes the token unless it is punctuation.
fn unexpected(position: Position, word: &Word, expected: &str) -> FilterError {
    let near = match word {
        Word::Name(text) | Word::Text(text) => text.clone(),
        Word::Keyword(keyword) => keyword.text().to_owned(),
        Word::Int(int) => int.to_string(),
        Word::Float(float) => float.to_string(),
        Word::Equal
        | Word::NotEqual
        | Word::Less
        | Word::LessEqual
        | Word::Greater
        | Word::GreaterEqual
        | Word::Open
        | Word::Close
        | Word::Comma
        | Word::Semicolon
        | Word::Sign(_)
        | Word::End => String::new(),
    };
    malformed("syntax error", position, &near, expected)
}
