//! Validation of a new Nexus operation that is shared by a workflow's command and a client's standalone request.

use alloc::collections::BTreeMap;
use alloc::string::String;

use bristlecone_proto::time::{duration, duration_nanos};
use prost_types::Duration;

use super::NexusLimits;
use crate::validate;

/// The three timeouts of an operation. Zero and `None` both mean no timeout.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timeouts {
    pub schedule_to_close: Option<Duration>,
    pub schedule_to_start: Option<Duration>,
    pub start_to_close: Option<Duration>,
}

/// Why a header is rejected.
#[derive(Debug)]
pub(crate) enum BadHeader<'a> {
    /// It has this disallowed name.
    Disallowed(&'a str),
    TooLarge,
}

impl Timeouts {
    /// Validates the timeouts, which must be in the order of the fields. Each comes with its name for error messages.
    ///
    /// # Errors
    /// Returns the name of the first invalid timeout, and the reason.
    pub fn checked(named: [(&'static str, Option<Duration>); 3]) -> Result<Self, (&'static str, &'static str)> {
        let [schedule_to_close, schedule_to_start, start_to_close] =
            named.map(|(name, timeout)| validate::duration(timeout.as_ref()).map_err(|reason| (name, reason)));
        Ok(Self {
            schedule_to_close: schedule_to_close?,
            schedule_to_start: schedule_to_start?,
            start_to_close: start_to_close?,
        })
    }

    /// Limits the schedule-to-close timeout to `max` nanoseconds unless that is 0, and the others to the result.
    pub fn capped(mut self, max: i64) -> Self {
        let requested = duration_nanos(self.schedule_to_close.as_ref());
        if max > 0 && (requested == 0 || requested > max) {
            self.schedule_to_close = Some(duration(max));
        }
        let whole = duration_nanos(self.schedule_to_close.as_ref());
        for part in [&mut self.schedule_to_start, &mut self.start_to_close] {
            if whole > 0 && duration_nanos(part.as_ref()) > whole {
                *part = Some(duration(whole));
            }
        }
        self
    }
}

/// Validates an operation's header, and returns it with its names in lower case.
///
/// # Errors
/// See [`BadHeader`].
pub(crate) fn header<'a>(
    header: &'a BTreeMap<String, String>,
    limits: &NexusLimits,
) -> Result<BTreeMap<String, String>, BadHeader<'a>> {
    let is_disallowed = |name: &&String| {
        limits
            .disallowed_headers
            .iter()
            .any(|bad| bad.eq_ignore_ascii_case(name))
    };
    if let Some(name) = header.keys().find(is_disallowed) {
        return Err(BadHeader::Disallowed(name));
    }
    if header
        .iter()
        .map(|(name, value)| name.len() + value.len())
        .sum::<usize>()
        > limits.header_bytes_max
    {
        return Err(BadHeader::TooLarge);
    }
    Ok(header
        .iter()
        .map(|(name, value)| (name.to_lowercase(), value.clone()))
        .collect())
}
