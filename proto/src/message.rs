//! Encodes and decodes messages with code that is compiled once, in this crate.
//!
//! The methods of `prost::Message` are generic over the buffer. Each crate that calls such a method compiles the codecs
//! of the message and of everything that it contains, and does so again for each type of buffer. [`Message`] has the
//! same methods without type parameters, so use it instead.

use bytes::{Buf, Bytes};
pub use prost::DecodeError;
use prost::encoding::message;

use crate::temporal::api::history::v1::HistoryEvent;

/// A protobuf message. Every generated message implements it, and [`impl_message!`](crate::impl_message)
/// adds others.
pub trait Message: Sized + Send + Sync {
    /// Returns the length of the encoding, in bytes.
    fn encoded_len(&self) -> usize;

    /// Writes the encoding to the start of `buffer`. Panics if that is shorter than [`Message::encoded_len`].
    fn encode_into(&self, buffer: &mut [u8]);

    /// Merges the encoded fields in `reader` into this message.
    ///
    /// # Errors
    /// Fails if they are not valid for this type. The message may then have some of the fields.
    fn merge_from(&mut self, reader: Reader<'_>) -> Result<(), DecodeError>;

    /// Returns the encoding.
    fn encode_to_vec(&self) -> Vec<u8> {
        let mut encoded = vec![0; self.encoded_len()];
        self.encode_into(&mut encoded);
        encoded
    }

    /// Decodes a message. See [`Source`] for what happens to its payloads.
    ///
    /// # Errors
    /// Fails if `source` is not a valid encoding of this type.
    fn decode(source: impl Source) -> Result<Self, DecodeError>
    where
        Self: Default,
    {
        let mut message = Self::default();
        message.merge_from(source.reader())?;
        Ok(message)
    }
}

/// A message with a protobuf name. It replaces `prost::Name`, which as a bound would bring the methods of
/// `prost::Message` into scope.
pub trait Name: Message {
    /// The name without the package, such as `Payload`.
    const NAME: &'static str;
    /// The package, such as `temporal.api.common.v1`.
    const PACKAGE: &'static str;

    /// Returns the package and the name, separated by a dot.
    fn full_name() -> String;
}

impl<M: prost::Name + Message> Name for M {
    const NAME: &'static str = <M as prost::Name>::NAME;
    const PACKAGE: &'static str = <M as prost::Name>::PACKAGE;

    fn full_name() -> String {
        <M as prost::Name>::full_name()
    }
}

/// An encoded message. The `bytes` fields of a message that is decoded from [`Bytes`] share that buffer, and keep all
/// of it in memory. Those of a message that is decoded from a slice are copies.
pub trait Source {
    /// Returns a reader at the start of the encoding.
    fn reader(&self) -> Reader<'_>;
}

impl Source for Bytes {
    fn reader(&self) -> Reader<'_> {
        Reader {
            rest: self,
            shared: Some(self),
        }
    }
}

impl Source for &[u8] {
    fn reader(&self) -> Reader<'_> {
        Reader {
            rest: self,
            shared: None,
        }
    }
}

/// The one type of buffer that messages are decoded from.
#[derive(Debug)]
pub struct Reader<'a> {
    rest: &'a [u8],
    /// The buffer that contains `rest`, if fields may share it.
    shared: Option<&'a Bytes>,
}

impl Buf for Reader<'_> {
    #[inline]
    fn remaining(&self) -> usize {
        self.rest.len()
    }

    #[inline]
    fn chunk(&self) -> &[u8] {
        self.rest
    }

    #[inline]
    fn advance(&mut self, count: usize) {
        self.rest.advance(count);
    }

    fn copy_to_bytes(&mut self, len: usize) -> Bytes {
        let (field, rest) = self.rest.split_at(len);
        self.rest = rest;
        self.shared
            .map_or_else(|| Bytes::copy_from_slice(field), |shared| shared.slice_ref(field))
    }
}

/// Implements [`Message`] for types that derive `prost::Message`.
///
/// Their codecs are compiled in the calling crate, with those of all messages that they contain. A message that
/// contains a large one therefore belongs in a `.proto` file of this crate.
#[macro_export]
macro_rules! impl_message {
    ($($message:ty),+ $(,)?) => {$(
        impl $crate::Message for $message {
            #[inline(never)]
            fn encoded_len(&self) -> usize {
                ::prost::Message::encoded_len(self)
            }

            #[inline(never)]
            fn encode_into(&self, mut buffer: &mut [u8]) {
                ::prost::Message::encode_raw(self, &mut buffer);
            }

            #[inline(never)]
            fn merge_from(&mut self, reader: $crate::Reader<'_>) -> ::core::result::Result<(), ::prost::DecodeError> {
                ::prost::Message::merge(self, reader)
            }
        }
    )+};
}

/// Returns the encoding of a `History` that has these events, without moving them into one.
pub fn encode_history(events: &[HistoryEvent]) -> Vec<u8> {
    const EVENTS_FIELD: u32 = 1;
    let mut encoded = vec![0; message::encoded_len_repeated(EVENTS_FIELD, events)];
    message::encode_repeated(EVENTS_FIELD, events, &mut encoded.as_mut_slice());
    encoded
}

impl_message!(
    (),
    prost_types::Any,
    prost_types::Duration,
    prost_types::FileDescriptorSet,
    prost_types::Timestamp
);
include!(concat!(env!("OUT_DIR"), "/messages.rs"));

impl<M: Message> Message for Box<M> {
    fn encoded_len(&self) -> usize {
        M::encoded_len(self)
    }

    fn encode_into(&self, buffer: &mut [u8]) {
        M::encode_into(self, buffer);
    }

    fn merge_from(&mut self, reader: Reader<'_>) -> Result<(), DecodeError> {
        M::merge_from(self, reader)
    }
}
