//! Half-open ranges of the state store's keys, for scans, deletions and snapshots.

use bytes::Bytes;

/// The keys in `start..end`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyRange {
    /// The first key, inclusive.
    pub start: Bytes,
    /// The end key, exclusive.
    pub end: Bytes,
}

impl KeyRange {
    /// Creates the range `start..end`.
    pub fn new(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        Self {
            start: start.into(),
            end: end.into(),
        }
    }

    /// Returns the range of all keys with this prefix, which must contain a byte other than 0xFF.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let start = prefix.into();
        let end = after_prefix(&start);
        Self { start, end }
    }

    /// Returns the range that contains only `key`.
    pub fn one(key: impl Into<Bytes>) -> Self {
        let start = key.into();
        let end = Bytes::from([&start[..], &[0]].concat());
        Self { start, end }
    }

    /// Returns a range that contains every valid key. A key begins with a slot and a table's tag, and no tag is 0xFF.
    pub fn all() -> Self {
        Self {
            start: Bytes::from_static(&[0]),
            end: Bytes::from_static(&[0xFF, 0xFF, 0xFF]),
        }
    }

    /// Returns whether the range contains no keys.
    pub fn is_empty(&self) -> bool {
        self.start >= self.end
    }

    /// Returns whether `key` is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        &self.start[..] <= key && key < &self.end[..]
    }

    /// Returns the intersection of the two ranges.
    pub fn within(&self, other: &Self) -> Self {
        let start = (&self.start).max(&other.start).clone();
        let end = (&self.end).min(&other.end).max(&start).clone();
        Self { start, end }
    }

    /// Returns whether this range contains every key in `other`.
    pub fn covers(&self, other: &Self) -> bool {
        other.is_empty() || (self.start <= other.start && other.end <= self.end)
    }

    /// Returns whether the two ranges have a key in common.
    pub fn overlaps(&self, other: &Self) -> bool {
        !self.is_empty() && !other.is_empty() && self.start < other.end && other.start < self.end
    }
}

/// Returns the smallest key that is greater than all keys with this prefix.
fn after_prefix(prefix: &[u8]) -> Bytes {
    let Some(last) = prefix.iter().rposition(|byte| *byte != 0xFF) else {
        return KeyRange::all().end;
    };
    let mut end = prefix.get(..=last).unwrap_or_default().to_vec();
    if let Some(byte) = end.last_mut() {
        *byte += 1;
    }
    Bytes::from(end)
}

#[cfg(test)]
mod tests {
    use super::KeyRange;

    #[test]
    fn prefix_range_ends_at_the_next_prefix() {
        assert_eq!(KeyRange::prefix(&b"ab"[..]), KeyRange::new(&b"ab"[..], &b"ac"[..]));
        assert_eq!(KeyRange::prefix(&[1, 0xFF, 0xFF][..]).end, [2][..]);
        assert!(KeyRange::prefix(&b"ab"[..]).contains(b"ab\xff\xff\xff"));
        assert!(!KeyRange::prefix(&b"ab"[..]).contains(b"ac"));
        assert!(KeyRange::prefix(&[0xFF, 0xFF][..]).contains(&[0xFF, 0xFF, 0xFE, 1]));
    }

    #[test]
    fn single_key_range_contains_only_that_key() {
        let one = KeyRange::one(&b"k"[..]);
        assert!(one.contains(b"k"));
        assert!(!one.contains(b"k\0"));
        assert!(!one.contains(b"j\xff"));
    }

    #[test]
    fn adjacent_ranges_do_not_overlap() {
        let low = KeyRange::new(&b"a"[..], &b"b"[..]);
        let high = KeyRange::new(&b"b"[..], &b"c"[..]);
        assert!(!low.overlaps(&high));
        assert!(low.overlaps(&KeyRange::new(&b"aa"[..], &b"z"[..])));
        assert!(!low.overlaps(&KeyRange::new(&b"a"[..], &b"a"[..])));
        assert!(KeyRange::all().covers(&low) && !low.covers(&KeyRange::all()));
    }
}
