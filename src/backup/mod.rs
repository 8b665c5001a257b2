//! The format of backups.
