//! Declares the calls that their transport serves itself, because they are streams or plain HTTP, or need no frontend.
//! Each *route* has a row, with some of the columns that the parent module describes.
//!
//! The JSON API and the console's `/console/rpc/NAME` are other ways to call an RPC, so they have no rows here.

use super::*;

/// The service name under which authorizers, the audit log and traces see Nexus requests. It is Temporal's.
pub(crate) const NEXUS_SERVICE: &str = "temporal.api.nexusservice.v1.NexusService";
/// Full protobuf name of the service that controls the clock of a development server.
pub(crate) const TEST_SERVICE: &str = "temporal.api.testservice.v1.TestService";
const HEALTH_SERVICE: &str = "grpc.health.v1.Health";
const REFLECTION_SERVICES: [&str; 2] = [
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
];

/// A call that is not an [`Rpc`].
#[derive(Debug)]
pub struct Route {
    /// Its name, its role and its audit rule.
    pub method: Method,
    /// Where it is served.
    pub entrance: Entrance,
    pub(in crate::frontend) quota: Quota,
    pub(crate) priority: Priority,
    pub(crate) response: ResponseCost,
    pub(in crate::frontend) while_held: WhileHeld,
}

/// The port of a [`Route`]. The variants for HTTP ports also have its HTTP method and its paths, with parameters in
/// braces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Entrance {
    /// A unary call on the API port.
    Grpc,
    /// A stream on the API port.
    GrpcStream,
    /// The HTTP port.
    Http(&'static str, &'static [&'static str]),
    /// The console's port.
    Console(&'static str, &'static str),
    /// The metrics port, with `GET`.
    Metrics(&'static str),
    /// The internal port, which authenticates nodes itself. The row only names the audit record.
    Peer,
}

macro_rules! routes {
    ($(
        $(#[$doc:meta])*
        $constant:ident = $service:expr, $name:literal, $entrance:expr;
            permission: $permission:ident $(or $narrow:ident)?, audit: $audit:ident,
            response: $cost:ident $(($reserved:expr))?,
            quota: $quota:ident $(($level:literal))?, priority: $priority:ident $(, held: $held:ident)?;
    )*) => {
        $(
            #[doc = concat!("`", $name, "`.")]
            $(#[$doc])*
            pub static $constant: Route = Route {
                method: Method {
                    service: $service,
                    name: $name,
                    requirement: Requirement::$permission,
                    narrow_role: rpcs!(@option $(Roles::$narrow)?),
                    audit: Audit::$audit,
                },
                entrance: $entrance,
                quota: Quota::$quota $(($level))?,
                priority: Priority::$priority,
                response: ResponseCost::$cost $(($reserved))?,
                while_held: rpcs!(@held $($held)?),
            };
        )*

        /// Returns every route.
        pub fn all() -> impl Iterator<Item = &'static Route> {
            [$(&$constant),*].into_iter()
        }
    };
}

routes! {
    HEALTH_CHECK = HEALTH_SERVICE, "Check", Entrance::Grpc;
        permission: Open, audit: Never, response: Reserved(32 << 10), quota: Exempt, priority: Completion;
    HEALTH_WATCH = HEALTH_SERVICE, "Watch", Entrance::GrpcStream;
        permission: Open, audit: Never, response: Reserved(64 << 10), quota: Exempt, priority: Waiter;
    REFLECTION = REFLECTION_SERVICES[0], "ServerReflectionInfo", Entrance::GrpcStream;
        permission: ClusterRead, audit: Never, response: Reserved(64 << 10), quota: Exempt, priority: Waiter;
    ALPHA_REFLECTION = REFLECTION_SERVICES[1], "ServerReflectionInfo", Entrance::GrpcStream;
        permission: ClusterRead, audit: Never, response: Reserved(64 << 10), quota: Exempt, priority: Waiter;

    // The test clock is shared by all namespaces, so moving it needs the cluster's admin role.
    LOCK_TIME = TEST_SERVICE, "LockTimeSkipping", Entrance::Grpc;
        permission: ClusterAdmin, audit: Never, response: Reserved(32 << 10), quota: Exempt, priority: Completion;
    UNLOCK_TIME = TEST_SERVICE, "UnlockTimeSkipping", Entrance::Grpc;
        permission: ClusterAdmin, audit: Never, response: Reserved(32 << 10), quota: Exempt, priority: Completion;
    SLEEP = TEST_SERVICE, "Sleep", Entrance::Grpc;
        permission: ClusterAdmin, audit: Never, response: Reserved(32 << 10), quota: Exempt, priority: Completion;
    SLEEP_UNTIL = TEST_SERVICE, "SleepUntil", Entrance::Grpc;
        permission: ClusterAdmin, audit: Never, response: Reserved(32 << 10), quota: Exempt, priority: Completion;
    UNLOCK_AND_SLEEP = TEST_SERVICE, "UnlockTimeSkippingWithSleep", Entrance::Grpc;
        permission: ClusterAdmin, audit: Never, response: Reserved(32 << 10), quota: Exempt, priority: Completion;
    CURRENT_TIME = TEST_SERVICE, "GetCurrentTime", Entrance::Grpc;
        permission: ClusterRead, audit: Never, response: Reserved(32 << 10), quota: Exempt, priority: Completion;

    NEXUS_BY_QUEUE = NEXUS_SERVICE, "DispatchByNamespaceAndTaskQueue", Entrance::Http("POST", &[
        "/namespaces/{namespace}/task-queues/{queue}/nexus-services/{service}/{operation}",
        "/namespaces/{namespace}/task-queues/{queue}/nexus-services/{service}/{operation}/cancel",
    ]);
        permission: NamespaceWrite, audit: Never, response: Actual, quota: Execution(1), priority: Waiter;
    NEXUS_BY_ENDPOINT = NEXUS_SERVICE, "DispatchByEndpoint", Entrance::Http("POST", &[
        "/nexus/endpoints/{id}/services/{service}/{operation}",
        "/nexus/endpoints/{id}/services/{service}/{operation}/cancel",
    ]);
        permission: NamespaceWrite, audit: Never, response: Actual, quota: Execution(1), priority: Waiter;
    NEXUS_COMPLETION = NEXUS_SERVICE, "CompleteNexusOperation", Entrance::Http("POST", &[
        "/namespaces/{namespace}/nexus/callback",
        "/nexus/callback",
    ]);
        permission: NamespaceWrite, audit: Never, response: Actual,
        quota: Execution(1), priority: Completion, held: Waits;
    /// It needs no role, because the document is the same for every cluster.
    OPENAPI = "http", "GetOpenApiDocument", Entrance::Http("GET", &["/swagger.json", "/openapi.yaml"]);
        permission: Authenticated, audit: Never, response: Actual, quota: Operator, priority: Normal;

    DESCRIBE_SESSION = "console", "DescribeSession", Entrance::Console("GET", "/console/session");
        permission: Open, audit: Never, response: Actual, quota: Exempt, priority: Normal;
    /// Failed attempts have a limit for each address instead of a rate limit.
    SIGN_IN = "console", "SignIn", Entrance::Console("POST", "/console/session");
        permission: Authenticated, audit: Always, response: Actual, quota: Exempt, priority: Normal;
    SIGN_OUT = "console", "SignOut", Entrance::Console("DELETE", "/console/session");
        permission: Open, audit: Never, response: Actual, quota: Exempt, priority: Normal;
    START_SSO = "console", "StartSingleSignOn", Entrance::Console("GET", "/console/sso");
        permission: Open, audit: Never, response: Actual, quota: Exempt, priority: Normal;
    /// It is limited and recorded as [`SIGN_IN`].
    FINISH_SSO = "console", "FinishSingleSignOn", Entrance::Console("GET", "/console/sso/callback");
        permission: Open, audit: Never, response: Actual, quota: Exempt, priority: Normal;
    MARKDOWN = "console", "ParseMarkdown", Entrance::Console("POST", "/console/markdown");
        permission: Authenticated, audit: Never, response: Actual, quota: Operator, priority: Normal;

    /// It needs a cluster-wide role, because the metrics name every namespace. Concurrent scrapes share one response.
    METRICS = "bristlecone.http", "GetMetrics", Entrance::Metrics("/metrics");
        permission: ClusterRead or METRICS, audit: Never, response: Actual, quota: Exempt, priority: Normal;
    LIVENESS = "bristlecone.http", "GetLiveness", Entrance::Metrics("/healthz");
        permission: Open, audit: Never, response: Actual, quota: Exempt, priority: Normal;
    READINESS = "bristlecone.http", "GetReadiness", Entrance::Metrics("/readyz");
        permission: Open, audit: Never, response: Actual, quota: Exempt, priority: Normal;
    STANDBY_READINESS = "bristlecone.http", "GetStandbyReadiness", Entrance::Metrics("/readyz/standby");
        permission: Open, audit: Never, response: Actual, quota: Exempt, priority: Normal;
    STOPPED_READINESS = "bristlecone.http", "GetStoppedReadiness", Entrance::Metrics("/readyz/stopped");
        permission: Open, audit: Never, response: Actual, quota: Exempt, priority: Normal;

    ADMIT_NODE = "bristlecone.node", "AdmitNode", Entrance::Peer;
        permission: ClusterAdmin, audit: Always, response: Actual, quota: Exempt, priority: Completion;
    REPLACE_NODE = "bristlecone.node", "ReplaceNode", Entrance::Peer;
        permission: ClusterAdmin, audit: Always, response: Actual, quota: Exempt, priority: Completion;
    APPLY_BACKUP_SETTING = "bristlecone.node", "ApplyBackupSetting", Entrance::Peer;
        permission: ClusterAdmin, audit: Always, response: Actual, quota: Exempt, priority: Completion;
}

impl Route {
    /// Returns the paths of its requests.
    pub fn paths(&self) -> Vec<String> {
        match self.entrance {
            Entrance::Grpc | Entrance::GrpcStream => vec![self.method.path()],
            Entrance::Http(_, paths) => paths.iter().map(|path| (*path).to_owned()).collect(),
            Entrance::Console(_, path) | Entrance::Metrics(path) => vec![path.to_owned()],
            Entrance::Peer => Vec::new(),
        }
    }
}
