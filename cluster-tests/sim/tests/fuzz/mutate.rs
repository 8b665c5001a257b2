//! Mutates valid inputs into what a corrupt, hostile or newer sender might produce.

use bristlecone_sim::rng::Rng;

/// Maximum size of a generated input.
const BYTES_MAX: usize = 64 << 10;
/// Boundary values for lengths, counts and times.
const BOUNDARIES: [u64; 14] = [
    0,
    1,
    0x7f,
    0x80,
    0xff,
    0x100,
    0x7fff,
    0xffff,
    i32::MAX as u64,
    u32::MAX as u64,
    i64::MAX as u64 - 1,
    i64::MAX as u64,
    i64::MIN as u64,
    u64::MAX,
];

/// Picks an input from `of` and applies one to four mutations.
pub fn mutated(rng: &mut Rng, of: &[Vec<u8>], dictionary: &[&str]) -> Vec<u8> {
    let mut bytes = rng.pick(of).cloned().unwrap_or_default();
    for _ in 0..=rng.below(2) * rng.below(4) {
        mutate(&mut bytes, rng, of, dictionary);
    }
    bytes.truncate(BYTES_MAX);
    bytes
}

fn mutate(bytes: &mut Vec<u8>, rng: &mut Rng, of: &[Vec<u8>], dictionary: &[&str]) {
    let at = place(rng, bytes.len() + 1);
    let end = (at + place(rng, 32)).min(bytes.len());
    if rng.per_mille(15) {
        // Repeat a fragment many times, to produce deep nesting or long lists.
        let piece = match rng.pick(dictionary) {
            Some(word) if at.is_multiple_of(2) => word.as_bytes().to_vec(),
            _ => bytes.iter().skip(at).take(1 + at % 5).copied().collect(),
        };
        let times = 1 << rng.between(3..=12);
        bytes.splice(at..at, piece.repeat(times));
        return;
    }
    match rng.below(if dictionary.is_empty() { 9 } else { 13 }) {
        0 | 1 => {
            let bit = rng.below(8);
            if let Some(byte) = bytes.get_mut(at) {
                *byte ^= 1 << bit;
            }
        }
        2 => bytes.truncate(at),
        3 => drop(bytes.drain(at..end)),
        4 => {
            let piece = bytes.get(at..end).unwrap_or_default().repeat(place(rng, 4));
            bytes.splice(at..at, piece);
        }
        5 => {
            // Splice in the tail or a fragment of another input.
            let other = rng.pick(of).cloned().unwrap_or_default();
            let from = place(rng, other.len() + 1);
            let to = if rng.per_mille(500) {
                other.len()
            } else {
                (from + place(rng, 64)).min(other.len())
            };
            bytes.splice(at..end, other.get(from..to).unwrap_or_default().to_vec());
        }
        6 => {
            let number = boundary(rng, bytes.len()).to_le_bytes();
            let width = [1, 2, 4, 8].get(place(rng, 4)).copied().unwrap_or(1);
            for (byte, new) in bytes.iter_mut().skip(at).zip(number).take(width) {
                *byte = new;
            }
        }
        7 => {
            let number = varint(boundary(rng, bytes.len()));
            bytes.splice(at..at, number);
        }
        8 => {
            // Overwrite the varint at this position, which may be a length.
            let old = bytes.iter().skip(at).take_while(|byte| **byte & 0x80 != 0).count() + 1;
            let number = varint(boundary(rng, bytes.len()));
            bytes.splice(at..(at + old).min(bytes.len()), number);
        }
        _ => {
            let word = rng.pick(dictionary).copied().unwrap_or_default();
            let word = if rng.per_mille(700) {
                format!(" {word} ")
            } else {
                word.to_string()
            };
            bytes.splice(at..if rng.per_mille(500) { at } else { end }, word.bytes());
        }
    }
}

fn place(rng: &mut Rng, end: usize) -> usize {
    usize::try_from(rng.below(end as u64)).unwrap_or(0)
}

/// Returns a boundary value, a number close to the input's length, or a small random number.
fn boundary(rng: &mut Rng, len: usize) -> u64 {
    match rng.below(3) {
        0 => rng.pick(&BOUNDARIES).copied().unwrap_or(0),
        1 => (len as u64 + 2).saturating_sub(rng.below(5)),
        _ => rng.below(300),
    }
}

fn varint(mut number: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number >= 0x80 {
        bytes.push((number & 0x7f) as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
    bytes
}
