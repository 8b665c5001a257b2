//! The settings of `bristlecone start` that exclude each other.
//!
//! # Contract
//! Flags override environment variables, which override the file. A setting also overrides the settings that it
//! excludes: for example, the flag `--no-http` overrides `http-port` in the file. [`Settings::or`] applies this to the
//! file, and the CLI applies the same table to the environment. If one source has both settings, neither is removed,
//! and validation decides.

use super::Settings;

/// Returns whether a setting is set, or is set to the given value.
macro_rules! has {
    ($setting:expr) => {
        $setting.is_some()
    };
    ($setting:expr, $value:literal) => {
        $setting == Some($value)
    };
}

/// Defines the table and the merge rule from one list. `name = value` means a boolean setting with that value.
macro_rules! alternatives {
    ($([$($one:ident $(= $one_is:literal)?),+] or [$($other:ident $(= $other_is:literal)?),+];)+) => {
        /// Pairs of lists of settings. Each setting of one list excludes all of the other. An entry is a field name
        /// of [`Settings`], followed by `=true` or `=false` if only that value excludes the others.
        pub const ALTERNATIVES: &[(&[&str], &[&str])] = &[$((
            &[$(concat!(stringify!($one) $(, "=", $one_is)?)),+],
            &[$(concat!(stringify!($other) $(, "=", $other_is)?)),+],
        )),+];

        impl Settings {
            /// Removes the settings that an alternative in `given` overrides.
            pub(super) fn without_alternatives_to(mut self, given: &Self) -> Self {
                $(
                    if $(has!(given.$one $(, $one_is)?))||+ {
                        $(if has!(self.$other $(, $other_is)?) { self.$other = None; })+
                    }
                    if $(has!(given.$other $(, $other_is)?))||+ {
                        $(if has!(self.$one $(, $one_is)?) { self.$one = None; })+
                    }
                )+
                self
            }
        }
    };
}

alternatives! {
    [bootstrap = false] or [bootstrap_expect, replication_factor];
    [no_http = true] or [http_port];
    [headless = true] or [ui_port];
    [tls_dir] or [tls_cert, tls_key];
    [join_token] or [join_token_file];
    [join_token, join_token_file] or [peer_cert, peer_key, peer_ca, peer_name];
}
