//! Feature levels, which decide when a cluster may start to use a new stored or wire format.

/// The highest feature level that this binary understands. A new cluster starts at this level.
pub const FEATURE_LEVEL_MAX: u32 = 1;

/// A format change that older binaries do not understand. It may be used only once the cluster has reached its level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    /// API keys in the metadata.
    ApiKeys,
    /// Join tokens and certificate authorities for traffic between nodes, in the metadata.
    PeerCredentials,
}

impl Feature {
    /// Returns the feature level that introduced this feature.
    pub const fn level(self) -> u32 {
        match self {
            Self::ApiKeys | Self::PeerCredentials => 1,
        }
    }
}
