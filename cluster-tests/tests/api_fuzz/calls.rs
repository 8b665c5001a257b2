//! Every call that the server's table declares, on each port that serves it.

use std::collections::BTreeMap;

use bristlecone_cluster_tests::calls::{Declared, Port, declared};
use bristlecone_proto::{API_DESCRIPTORS, OWN_DESCRIPTORS};
use prost_reflect::{DescriptorPool, MessageDescriptor};

/// The routes of the JSON API: an RPC, a method and a path on each line.
const JSON_ROUTES: &str = include_str!("../../../src/api/http/routes.txt");

/// One way to make a call.
#[derive(Debug, Clone)]
pub struct Call {
    pub port: Port,
    pub verb: &'static str,
    pub path: String,
    /// `None` for a path that the table lacks.
    pub row: Option<Declared>,
    /// The request message, if it is an RPC.
    pub input: Option<MessageDescriptor>,
}

/// Returns the calls of each port. Every parameter of a path is `name`.
pub fn all(name: &str) -> BTreeMap<Port, Vec<Call>> {
    let mut pool = DescriptorPool::decode(API_DESCRIPTORS).expect("valid descriptors");
    pool.decode_file_descriptor_set(OWN_DESCRIPTORS)
        .expect("valid descriptors");
    let mut calls = BTreeMap::<Port, Vec<Call>>::new();
    let mut add = |port, verb, template: &str, row, input| {
        let segments: Vec<&str> = template
            .split('/')
            .map(|segment| if segment.starts_with('{') { name } else { segment })
            .collect();
        calls.entry(port).or_default().push(Call {
            port,
            verb,
            path: segments.join("/"),
            row,
            input,
        });
    };
    for row in declared() {
        let service = row
            .path
            .split('/')
            .nth(1)
            .and_then(|service| pool.get_service_by_name(service));
        let input =
            service.and_then(|service| Some(service.methods().find(|method| method.name() == row.name)?.input()));
        add(row.port, row.verb, row.path, Some(row), input.clone());
        if input.is_some() {
            add(
                Port::Console,
                "POST",
                &format!("/console/rpc/{}", row.name),
                Some(row),
                input.clone(),
            );
        }
        let routes = JSON_ROUTES
            .lines()
            .filter_map(|line| line.strip_prefix(row.name)?.strip_prefix(' '));
        for (verb, path) in routes.filter_map(|route| route.split_once(' ')) {
            add(Port::Http, verb, path, Some(row), input.clone());
        }
    }
    add(Port::Grpc, "POST", "/unknown.Service/Method", None, None);
    for (port, path) in [
        (Port::Http, "/unknown"),
        (Port::Console, "/"),
        (Port::Console, "/assets/app.js"),
    ] {
        add(port, "GET", path, None, None);
    }
    calls
}
