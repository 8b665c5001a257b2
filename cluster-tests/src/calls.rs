//! The server's table of calls. A unit test in `src/api/frontend/rpcs` generates `calls.txt` from it, so that the
//! harness need not link the server.

const TABLE: &str = include_str!("calls.txt");

/// A port that clients call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Port {
    /// The API port.
    Grpc,
    /// The port of the JSON API and of Nexus.
    Http,
    /// The console's port.
    Console,
    /// The metrics port.
    Metrics,
}

/// One path of a row. An RPC has only that of gRPC.
#[derive(Debug, Clone, Copy)]
pub struct Declared {
    /// The name of the call, such as `StartWorkflowExecution`.
    pub name: &'static str,
    /// The variant of the server's `Requirement`, such as `NamespaceRead`.
    pub requirement: &'static str,
    /// Whether it is a long poll or a stream.
    pub may_wait: bool,
    /// The port that serves the path.
    pub port: Port,
    /// The HTTP method.
    pub verb: &'static str,
    /// The path, with parameters in braces.
    pub path: &'static str,
}

/// Returns every call that a client can make.
pub fn declared() -> impl Iterator<Item = Declared> {
    TABLE.lines().map(|line| {
        let [name, requirement, wait, port, verb, path] = line.split(' ').collect::<Vec<_>>()[..] else {
            panic!("invalid line: {line}");
        };
        let ports = [Port::Grpc, Port::Http, Port::Console, Port::Metrics];
        let port = ports
            .into_iter()
            .find(|known| format!("{known:?}") == port)
            .expect("a known port");
        Declared {
            name,
            requirement,
            may_wait: wait == "waits",
            port,
            verb,
            path,
        }
    })
}
