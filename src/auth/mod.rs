//! Authentication and authorization of client calls.
//!
//! A [`ClaimMapper`] turns a call's [`Credentials`] into [`Claims`], and an [`Authorizer`] decides whether these claims
//! allow the call.

mod authorizer;
mod claims;
mod mapper;
mod options;

pub use authorizer::{Access, Authorizer, CallTarget, Decision, Permission, Scope};
pub use claims::{Claims, Roles};
pub use mapper::{AuthError, ClaimMapper, Credentials};
pub use options::AuthOptions;
