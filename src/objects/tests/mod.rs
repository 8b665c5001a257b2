//! Tests of object stores. Those against real servers are in `cluster-tests/tests/cluster/object_stores.rs`.

mod cloud;
mod server;
mod store;
mod uri;

use super::{BlobUri, Object};

fn uri(text: &str) -> BlobUri {
    text.parse().unwrap()
}

fn keys(objects: &[Object]) -> Vec<&str> {
    objects.iter().map(|object| object.key.as_str()).collect()
}
