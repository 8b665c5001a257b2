//! The tests of this crate. They are not unit tests, because those would compile the generated code a second time.

mod grpc;
mod message;
mod time;
