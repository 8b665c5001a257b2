//! Tests the classification of gRPC errors.

use bristlecone_proto::grpc::is_transient;
use tonic::Status;

#[test]
fn a_broken_connection_and_a_rate_limit_are_transient_but_a_size_limit_is_not() {
    assert!(is_transient(&Status::from_error(std::io::Error::other("reset").into())));
    assert!(is_transient(&Status::resource_exhausted(
        "namespace rate limit exceeded"
    )));
    assert!(!is_transient(&Status::resource_exhausted(
        "grpc: received message larger than max (5 vs. 4)"
    )));
    assert!(!is_transient(&Status::internal("a bug")));
}
