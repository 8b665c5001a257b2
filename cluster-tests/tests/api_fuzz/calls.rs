//! Every call that the server's table declares, on each port that serves it.

use std::collections::BTreeMap;

use bristlecone_api::auth::Method;
use bristlecone_api::frontend::rpcs;
use bristlecone_api::frontend::rpcs::routes::{self, Entrance};
use bristlecone_proto::{API_DESCRIPTORS, OWN_DESCRIPTORS};
use prost_reflect::{DescriptorPool, MessageDescriptor};

/// The routes of the JSON API: an RPC, a method and a path on each line.
const JSON_ROUTES: &str = include_str!("../../../src/api/http/routes.txt");

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Port {
    Grpc,
    Http,
    Console,
    Metrics,
}

/// One way to make a call.
#[derive(Debug, Clone)]
pub struct Call {
    pub port: Port,
    pub verb: &'static str,
    pub path: String,
    /// `None` for a path that the table lacks.
    pub method: Option<Method>,
    /// The request message, if it is an RPC.
    pub input: Option<MessageDescriptor>,
    pub may_wait: bool,
}

/// Returns the calls of each port. Every parameter of a path is `name`.
pub fn all(name: &str) -> BTreeMap<Port, Vec<Call>> {
    let mut pool = DescriptorPool::decode(API_DESCRIPTORS).expect("valid descriptors");
    pool.decode_file_descriptor_set(OWN_DESCRIPTORS).expect("valid descriptors");
    let mut calls = BTreeMap::<Port, Vec<Call>>::new();
    let mut add = |port, verb, template: &str, method, input, may_wait| {
        let segments: Vec<&str> = template.split('/').map(|it| if it.starts_with('{') { name } else { it }).collect();
        calls.entry(port).or_default().push(Call { port, verb, path: segments.join("/"), method, input, may_wait });
    };
    for rpc in rpcs::all() {
        let service = pool.get_service_by_name(rpc.service).expect("the service has a descriptor");
        let input = service.methods().find(|method| method.name() == rpc.name).map(|method| method.input());
        let mut add = |port, verb, path: &str| add(port, verb, path, Some(rpc.method()), input.clone(), rpc.may_wait());
        add(Port::Grpc, "POST", &rpc.method().path());
        add(Port::Console, "POST", &format!("/console/rpc/{}", rpc.name));
        let routes = JSON_ROUTES.lines().filter_map(|line| line.strip_prefix(rpc.name)?.strip_prefix(' '));
        for (verb, path) in routes.filter_map(|route| route.split_once(' ')) {
            add(Port::Http, verb, path);
        }
    }
    for route in routes::all() {
        let (port, verb) = match route.entrance {
            Entrance::Grpc | Entrance::GrpcStream => (Port::Grpc, "POST"),
            Entrance::Http(verb, _) => (Port::Http, verb),
            Entrance::Console(verb, _) => (Port::Console, verb),
            Entrance::Metrics(_) => (Port::Metrics, "GET"),
            Entrance::Peer => continue,
        };
        for path in route.paths() {
            add(port, verb, &path, Some(route.method), None, false);
        }
    }
    add(Port::Grpc, "POST", "/unknown.Service/Method", None, None, false);
    for (port, path) in [(Port::Http, "/unknown"), (Port::Console, "/"), (Port::Console, "/assets/app.js")] {
        add(port, "GET", path, None, None, false);
    }
    calls
}
