//! Parses times that are relative to the time of the query, such as `NOW() - '1h'`.

use bristlecone_base::duration::parse_duration;

use super::{Literal, Operator, Parser, Test, unexpected};
use crate::FilterError;
use crate::lex::Token;

impl Parser {
    /// Returns whether a time follows. An opening parenthesis belongs to it only if it encloses no comparison.
    pub(super) fn is_at_time(&self) -> bool {
        let ahead = || self.tokens.as_slice().iter().map(|(_, token)| token);
        // The bound keeps the look-ahead short in a query that consists of parentheses.
        let opened = ahead()
            .take(self.depth_left)
            .take_while(|token| **token == Token::Open)
            .count();
        let mut call = ahead().skip(opened);
        let is_now = matches!(call.next(), Some(Token::Name(name)) if name.eq_ignore_ascii_case("now"));
        if !is_now || call.next() != Some(&Token::Open) {
            return false;
        }
        let mut depth = opened + 1;
        call.take_while(|token| {
            matches!(
                token,
                Token::Open | Token::Close | Token::Sign(_) | Token::Text(_) | Token::Int(_)
            )
        })
        .any(|token| {
            depth = depth + usize::from(*token == Token::Open) - usize::from(*token == Token::Close);
            depth == 0
        })
    }

    /// Parses a comparison whose left side is a time, and returns it with its sides exchanged.
    pub(super) fn reversed_test(&mut self) -> Result<Test, FilterError> {
        let literals = vec![self.time()?];
        let operator = match self.next() {
            (_, Token::Equal) => Operator::Equal,
            (_, Token::NotEqual) => Operator::NotEqual,
            (_, Token::Less) => Operator::Greater,
            (_, Token::LessEqual) => Operator::GreaterEqual,
            (_, Token::Greater) => Operator::Less,
            (_, Token::GreaterEqual) => Operator::LessEqual,
            (position, token) => return Err(unexpected(position, &token, "=, !=, <, <=, > or >=")),
        };
        Ok(Test {
            name: self.column()?,
            operator,
            literals,
        })
    }

    /// Parses the time that [`Parser::is_at_time`] has found.
    pub(super) fn time(&mut self) -> Result<Literal, FilterError> {
        let mut opened = self.opening_parentheses();
        // Skip the name `NOW`.
        self.next();
        self.expect_token(&Token::Open)?;
        self.expect_token(&Token::Close)?;
        let mut offset = 0_i64;
        loop {
            let term = match *self.peek() {
                Token::Sign(sign @ ('+' | '-')) => {
                    self.next();
                    self.duration()?.checked_mul(if sign == '-' { -1 } else { 1 })
                }
                // The lexer takes a minus sign directly before a number for part of that number, so a negative integer
                // here is a subtraction.
                Token::Int(..0) => Some(self.duration()?),
                Token::Sign(sign) => return Err(FilterError::NotSupported(format!("operator '{sign}' after NOW()"))),
                _ if opened == 0 => return Ok(Literal::Now(offset)),
                _ => {
                    opened -= 1;
                    self.expect_token(&Token::Close)?;
                    continue;
                }
            };
            let sum = term.and_then(|term| offset.checked_add(term));
            offset = sum.ok_or_else(|| FilterError::Invalid("the duration after NOW() is too long".into()))?;
        }
    }

    /// Parses a duration into nanoseconds.
    fn duration(&mut self) -> Result<i64, FilterError> {
        let opened = self.opening_parentheses();
        let nanos = match self.next() {
            (_, Token::Int(nanos)) => nanos,
            (_, Token::Text(text)) => parse_duration(&text).ok_or_else(|| {
                FilterError::Invalid(format!(
                    "invalid duration '{text:.60}' after NOW(); use a form such as '1d2h30m'"
                ))
            })?,
            (position, token) => return Err(unexpected(position, &token, "a quoted duration such as '1h'")),
        };
        (0..opened)
            .try_for_each(|_| self.expect_token(&Token::Close))
            .map(|()| nanos)
    }

    fn opening_parentheses(&mut self) -> usize {
        std::iter::from_fn(|| self.eat_token(&Token::Open).then_some(())).count()
    }
}
