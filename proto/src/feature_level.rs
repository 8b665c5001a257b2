//! Feature levels, which decide when a cluster may start to use a new stored or wire format.
//!
//! A *feature level* is a number that stands for a set of formats. Each binary supports a range of levels, and a
//! cluster's level rises when an operator finalizes an upgrade.

use std::fmt;

/// The lowest feature level at which this binary can run, the *baseline*. It is the level of release 0.1, and never
/// rises.
pub const FEATURE_LEVEL_MIN: u32 = 5;
/// The highest feature level of this binary. A new cluster starts at this level.
pub const FEATURE_LEVEL_MAX: u32 = 5;
/// The level with which tests simulate the next version. A node supports it only with `--test-feature-level`.
pub const FEATURE_LEVEL_TEST: u32 = FEATURE_LEVEL_MAX + 1;

const _: () = assert!(
    FEATURE_LEVEL_MIN == 5,
    "data that 0.1 wrote must open in every later release: gate the new format, and keep reading the old one"
);
const _: () = assert!(
    FEATURE_LEVEL_MAX % 2 == 1,
    "real levels are odd, so that none reuses the number of a test level"
);

/// A format change that older binaries do not understand. It may be used only once the cluster has reached its level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    /// The field `is_test_format` of an entity's record, which only tests of upgrades read.
    TestOnly,
}

impl Feature {
    /// Returns the feature level that introduced this feature.
    pub const fn level(self) -> u32 {
        match self {
            Self::TestOnly => FEATURE_LEVEL_TEST,
        }
    }
}

/// The range of feature levels that a process supports.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FeatureLevels {
    /// The lowest level.
    pub min: u32,
    /// The highest level, inclusive.
    pub max: u32,
}

impl FeatureLevels {
    /// The levels that this binary supports, unless `--feature-level-max` caps them.
    pub const SUPPORTED: Self = Self {
        min: FEATURE_LEVEL_MIN,
        max: FEATURE_LEVEL_MAX,
    };
    /// The levels of a node that runs with `--test-feature-level`.
    pub const WITH_TEST_LEVEL: Self = Self {
        min: FEATURE_LEVEL_MIN,
        max: FEATURE_LEVEL_TEST,
    };

    /// Returns the range against which code without a node's settings checks stored data of `level`. Such code may read
    /// data of the test-only level, because it raises no level.
    pub const fn for_reading(level: u32) -> Self {
        if level == FEATURE_LEVEL_TEST {
            Self::WITH_TEST_LEVEL
        } else {
            Self::SUPPORTED
        }
    }

    /// Returns whether `level` is in the range.
    pub const fn contains(self, level: u32) -> bool {
        self.min <= level && level <= self.max
    }

    /// Returns what an operator can do about a cluster or data whose `level` is outside this range.
    pub fn remedy(self, level: u32) -> String {
        if level > self.max {
            format!("use a newer version that supports level {level}, without a lower --feature-level-max")
        } else {
            format!("no release supports level {level}")
        }
    }
}

impl fmt::Display for FeatureLevels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { min, max } = self;
        if min == max {
            write!(f, "only feature level {max}")
        } else {
            write!(f, "feature levels {min} to {max}")
        }
    }
}
