//! What the runner tells the tests: their form, their seed, and other settings.

use std::str::FromStr;
use std::sync::{LazyLock, Mutex};

use rand::distr::uniform::{SampleRange, SampleUniform};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Returns whether the full form was requested (`scripts/test --full`).
pub fn is_full() -> bool {
    std::env::var_os("BRISTLECONE_FULL").is_some()
}

/// Returns the number from which a test derives its random choices. It is 1 in the gate, and varies in the long tier.
pub fn seed() -> u64 {
    setting("BRISTLECONE_SEED", 1)
}

/// Returns the next choice of this process, which follows from [`seed`].
pub fn choose<T: SampleUniform>(range: impl SampleRange<T>) -> T {
    static CHOICES: LazyLock<Mutex<StdRng>> = LazyLock::new(|| Mutex::new(StdRng::seed_from_u64(seed())));
    CHOICES.lock().expect("lock is not poisoned").random_range(range)
}

/// Returns the value of an environment variable, or `default` if it is not set. Panics if it is invalid.
pub fn setting<T: FromStr>(variable: &str, default: T) -> T {
    let parse = |text: String| text.parse().ok().unwrap_or_else(|| panic!("{variable} is invalid"));
    std::env::var(variable).map_or(default, parse)
}
