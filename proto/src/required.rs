//! Checks for the required fields of our own messages.
//!
//! Protobuf cannot require a field, so every nested message is an `Option`. If a field that its writer always sets is
//! missing, the record is corrupt. Continuing with an empty value would hide that.

use std::fmt;

use crate::entity::Rejection;
use crate::reply;

/// A stored or received message does not have a required field. Holds the field's name, as in `Message.field`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MissingField(pub &'static str);

/// Turns an absent field into a [`MissingField`] error.
pub trait Required<T> {
    /// Returns the value of the field. `name` has the form `Message.field`.
    ///
    /// # Errors
    /// If the field is not set.
    fn required(self, name: &'static str) -> Result<T, MissingField>;
}

impl<T> Required<T> for Option<T> {
    fn required(self, name: &'static str) -> Result<T, MissingField> {
        self.ok_or(MissingField(name))
    }
}

impl fmt::Display for MissingField {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "corrupt record: the required field {} is missing", self.0)
    }
}

impl std::error::Error for MissingField {}

impl From<MissingField> for Rejection {
    fn from(error: MissingField) -> Self {
        reply::plain(reply::code::INTERNAL, error.to_string())
    }
}
