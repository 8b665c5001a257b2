//! Starts a node. [`crate::launch`] and [`crate::start()`] call this module once the ports for clients are bound.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `start` | The phases of a start, in order. Read this first |
//! | `takeover` | Checks that no other cluster has replaced this one, before anything is served |
//! | `wiring` | Constructs the components and connects them to each other |
//! | `token_keys` | Loads the keys that sign task tokens, and keeps them up to date |
//! | `backup_setting` | Makes `--backup-to` the cluster's backup destination |
//! | `profile` | Describes the startup settings for `bristlecone doctor` |
//! | `restart_check` | Keeps checking that the node's files would let it start again |

mod backup_setting;
mod profile;
mod restart_check;
mod start;
mod takeover;
mod token_keys;
mod wiring;

pub(crate) use self::start::run;
