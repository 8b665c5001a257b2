//! Errors of messages between nodes, grouped by what the sender can do about them.

use bristlecone_proto::node::response;
use bytes::{BufMut, Bytes, BytesMut};

use super::frame::Kind;

/// Why a message to a peer failed. [`PeerError::outcome_unknown`] says whether a retry could execute it twice.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// Not sent: no connection could be established. Try another node, or this one later.
    #[error("node unreachable: {0}")]
    Unreachable(String),
    /// Not sent: the connection broke while the message was still queued.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The connection broke after the message may have been written. It may have been executed.
    #[error("connection lost, outcome unknown: {0}")]
    Lost(String),
    /// The deadline passed.
    #[error("timed out{}", if *sent { "" } else { " before it was sent" })]
    TimedOut {
        /// Whether the message was handed to a connection, so that it may have been, or may still be, executed.
        sent: bool,
    },
    /// Not executed: the named limit was reached, on this node or the peer. Shed load, or retry later.
    #[error("too many pending messages: {0}")]
    Busy(&'static str),
    /// Not executed: one of the two nodes rejected the handshake, or the peer rejected the request.
    #[error("rejected: {0}")]
    Refused(String),
    /// Not sent: the message exceeds the frame size limit. A retry cannot succeed.
    #[error("message of {bytes} bytes exceeds the limit of {bytes_max}")]
    TooLarge {
        /// Size of the encoded message.
        bytes: usize,
        /// The limit for this kind of frame.
        bytes_max: usize,
    },
    /// The peer accepted the message but produced no usable response. It may have been executed.
    #[error("peer failed: {0}")]
    Failed(String),
}

impl PeerError {
    /// Returns whether the message may have been executed. If not, it is safe to resend, to any node.
    pub fn outcome_unknown(&self) -> bool {
        match self {
            Self::Lost(_) | Self::TimedOut { sent: true } | Self::Failed(_) => true,
            Self::Unreachable(_)
            | Self::NotSent(_)
            | Self::TimedOut { sent: false }
            | Self::Busy(_)
            | Self::Refused(_)
            | Self::TooLarge { .. } => false,
        }
    }
}

/// Why the peer sent no response: the first byte of an Error frame's payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Busy,
    Refused,
    Failed,
}

impl Fault {
    /// Encodes the payload of an Error frame, truncating a message that does not fit.
    pub(super) fn encode(self, message: &str) -> Bytes {
        let code = match self {
            Self::Busy => 1,
            Self::Refused => 2,
            Self::Failed => 3,
        };
        let end = message.floor_char_boundary(Kind::Error.payload_bytes_max() - 1);
        let (message, _) = message.split_at(end);
        let mut payload = BytesMut::with_capacity(1 + message.len());
        payload.put_u8(code);
        payload.put_slice(message.as_bytes());
        payload.freeze()
    }

    /// Converts the payload of an Error frame to the caller's error.
    pub(super) fn decode(payload: &[u8]) -> PeerError {
        let Some((code, message)) = payload.split_first() else {
            return PeerError::Failed("no reason given".into());
        };
        let message = String::from_utf8_lossy(message).into_owned();
        match code {
            1 => PeerError::Busy("the peer is overloaded"),
            2 => PeerError::Refused(message),
            _ => PeerError::Failed(message),
        }
    }
}

/// Says why a call to a member did not return the expected response.
pub fn reason_of(outcome: Result<Option<response::Kind>, PeerError>) -> String {
    match outcome {
        Ok(Some(response::Kind::Failed(rejection))) => rejection.message,
        Ok(_) => "unexpected response".to_string(),
        Err(error) => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_decode_to_the_matching_error() {
        assert_eq!(
            Fault::decode(&Fault::Busy.encode("")),
            PeerError::Busy("the peer is overloaded")
        );
        assert_eq!(
            Fault::decode(&Fault::Refused.encode("no")),
            PeerError::Refused("no".into())
        );
        assert_eq!(
            Fault::decode(&Fault::Failed.encode("oh")),
            PeerError::Failed("oh".into())
        );
        assert_eq!(Fault::decode(b""), PeerError::Failed("no reason given".into()));
        let long = "ü".repeat(Kind::Error.payload_bytes_max());
        let payload = Fault::Failed.encode(&long);
        assert!(payload.len() <= Kind::Error.payload_bytes_max());
        assert!(matches!(Fault::decode(&payload), PeerError::Failed(message) if long.starts_with(&message)));
    }
}
