//! Authorizes calls to the services outside Temporal's API: admin, test, health and reflection.
//!
//! # Contract
//! A call that concerns the whole cluster is authorized before its request is read. One that concerns a namespace is
//! only authenticated here, and `admin.rs` authorizes it. While authorization is on, a path that is not declared here
//! never reaches a service.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use tonic::Status;
use tonic::body::Body;

use super::admin::ADMIN_METHODS;
use super::test_service::TEST_METHODS;
use crate::auth::{Guard, Method, Origin, Requirement};
use crate::frontend::observe::Outcome;

const STANDARD_METHODS: [Method; 4] = [
    Method { service: "grpc.health.v1.Health", name: "Check", requirement: Requirement::Open },
    Method { service: "grpc.health.v1.Health", name: "Watch", requirement: Requirement::Open },
    reflection("grpc.reflection.v1.ServerReflection"),
    reflection("grpc.reflection.v1alpha.ServerReflection"),
];

static BY_PATH: LazyLock<HashMap<String, Method>> = LazyLock::new(|| {
    ADMIN_METHODS.iter().chain(&TEST_METHODS).chain(&STANDARD_METHODS).map(|method| (method.path(), *method)).collect()
});

/// Passes an authorized request to `serve`, with its `Arc<Caller>` as an extension, and records the outcome.
pub(super) async fn guarded<F: Future<Output = http::Response<Body>>>(
    guard: &Arc<Guard>,
    request: http::Request<Body>,
    serve: impl FnOnce(http::Request<Body>) -> F,
) -> http::Response<Body> {
    let (mut head, body) = request.into_parts();
    let admitted = match BY_PATH.get(head.uri.path()) {
        Some(method) if method.requirement.needs_namespace() => {
            guard.authenticate(*method, Origin::of(&head.headers, &head.extensions)).await
        }
        Some(method) => guard.admit(*method, Origin::of(&head.headers, &head.extensions)).await,
        // Clients rely on this code to detect an older server.
        None if guard.is_enforcing() => return Status::unimplemented("").into_http(),
        None => Ok(None),
    };
    let caller = match admitted {
        Ok(caller) => caller,
        Err(refusal) => return Outcome::rejected(refusal.into()),
    };
    if let Some(caller) = &caller {
        head.extensions.insert(Arc::clone(caller));
    }
    let response = serve(http::Request::from_parts(head, body)).await;
    if let Some(caller) = caller {
        caller.finish(|| response.failure().map(|(code, _)| code));
    }
    response
}

const fn reflection(service: &'static str) -> Method {
    Method { service, name: "ServerReflectionInfo", requirement: Requirement::ClusterRead }
}
