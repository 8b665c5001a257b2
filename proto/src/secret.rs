//! `Debug` for the messages that hold secrets. It shows no fields, so that logging a message cannot leak them.

use std::fmt;

use crate::admin::CreateJoinTokenResponse;
use crate::record::{Authority, JoinToken, Keyring, TemporalEndpoint};

macro_rules! opaque_debug {
    ($($message:ident),*) => {$(
        impl fmt::Debug for $message {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_struct(stringify!($message)).finish_non_exhaustive()
            }
        }
    )*};
}

opaque_debug!(Authority, CreateJoinTokenResponse, JoinToken, Keyring, TemporalEndpoint);
