//! Deterministic generation of ids from a step's random seed, UUID validation, and a stable hash. Handlers get their
//! ids through the methods of `Draft`, which count `n` up so that each id of a step is different.

use alloc::format;
use alloc::string::String;

use bristlecone_proto::time::{NANOS_PER_MS, UnixNanos};

use crate::context::StepContext;

/// Returns the `n`-th version 4 UUID for this seed.
pub fn uuid(seed: u128, n: u64) -> String {
    let (high, low) = bits(seed, n);
    // The four bits at 0xf000 hold the UUID's version.
    format_uuid(high & !0xf000 | 0x4000, low)
}

/// Returns the `n`-th run id for this seed: a version 7 UUID, which starts with the time.
pub fn run_id(now: UnixNanos, seed: u128, n: u64) -> String {
    const MS_BITS: u64 = (1 << 48) - 1;
    let (high, low) = bits(seed, n);
    let ms = u64::try_from(now / NANOS_PER_MS).unwrap_or(0) & MS_BITS;
    format_uuid(ms << 16 | 0x7000 | high & 0xfff, low)
}

/// Returns the `n`-th random number in `0..end` for this seed, or 0 if `end` is not positive.
pub fn random_below(seed: u128, n: u64, end: i64) -> i64 {
    let (high, _) = bits(seed, n);
    i64::try_from(high >> 1)
        .unwrap_or(0)
        .checked_rem(end.max(1))
        .unwrap_or(0)
}

/// Returns the 64-bit FNV-1a hash of the bytes. The result must stay the same across versions.
pub fn hash(bytes: impl Iterator<Item = u8>) -> u64 {
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

/// Returns the `n`-th 128 random bits for this seed, as two halves.
fn bits(seed: u128, n: u64) -> (u64, u64) {
    let high = mix((seed >> 64) as u64 ^ mix(n));
    let low = mix(seed as u64 ^ mix(n.wrapping_add(1 << 32)) ^ high.rotate_left(31));
    (high, low)
}

fn format_uuid(high: u64, low: u64) -> String {
    // Set the two variant bits that RFC 9562 requires.
    let low = low & !(0b11 << 62) | 0b10 << 62;
    format!(
        "{:08x}-{:04x}-{:04x}-{:04x}-{:012x}",
        high >> 32,
        high >> 16 & 0xffff,
        high & 0xffff,
        low >> 48,
        low & 0xffff_ffff_ffff
    )
}

/// Returns the request id for a request that an event causes. It is deterministic, so retries are idempotent.
pub(crate) fn derived(ctx: &StepContext<'_>, run_id: &str, event_id: i64) -> String {
    format!("{run_id}:{event_id}:{}", ctx.request_id_version)
}

/// Returns whether the text is a UUID: 32 hexadecimal digits, either ungrouped or grouped 8-4-4-4-12.
pub fn is_uuid(text: &str) -> bool {
    let bytes = text.as_bytes();
    match bytes.len() {
        36 => bytes.iter().enumerate().all(|(at, byte)| match at {
            8 | 13 | 18 | 23 => *byte == b'-',
            _ => byte.is_ascii_hexdigit(),
        }),
        32 => bytes.iter().all(u8::is_ascii_hexdigit),
        _ => false,
    }
}

/// A bijection that spreads every bit of the input over the output (splitmix64's finaliser).
fn mix(mut x: u64) -> u64 {
    x = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ x >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ x >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ x >> 31
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uuids_of_one_seed_are_distinct_and_version_4() {
        let ids: alloc::collections::BTreeSet<String> = (1..=1000).map(|n| uuid(7, n)).collect();
        assert_eq!(ids.len(), 1000);
        assert!(
            ids.iter()
                .all(|id| is_uuid(id) && id.as_bytes()[14] == b'4' && b"89ab".contains(&id.as_bytes()[19]))
        );
        assert_ne!(uuid(7, 1), uuid(8, 1));
    }

    #[test]
    fn run_ids_are_version_7_and_begin_with_the_time() {
        const MS: i64 = 1_000_000;
        let ids: alloc::collections::BTreeSet<String> =
            (1..=1000).map(|n| run_id(0x0123_4567_89ab * MS, 7, n)).collect();
        assert_eq!(ids.len(), 1000);
        assert!(ids.iter().all(|id| is_uuid(id) && id.starts_with("01234567-89ab-7")));
        assert!(ids.iter().all(|id| b"89ab".contains(&id.as_bytes()[19])));
        assert!(run_id(1_700_000_000_000 * MS, 1, 1) < run_id(1_700_000_000_001 * MS, 9, 9));
    }

    #[test]
    fn rejects_malformed_uuids() {
        assert!(is_uuid("0a1b2c3d-0000-4000-8000-00000000abcd"));
        assert!(!is_uuid("0a1b2c3d-0000-4000-8000-00000000abc"));
        assert!(!is_uuid("0a1b2c3d_0000_4000_8000_00000000abcd"));
        assert!(!is_uuid(""));
    }
}
