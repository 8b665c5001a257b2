//! Authorizes the calls that the frontend does not admit: those of the health, reflection and test services, and of a
//! node that has not joined a cluster. None concerns a namespace, so each is authorized before its request is read.
//! `service.rs` and `unjoined.rs` wrap these calls in [`guarded`].

use std::sync::Arc;

use tonic::body::Body;

use crate::auth::{Guard, Method, Origin};
use crate::frontend::observe::Outcome;

/// Passes an authorized request to `serve`, with its `Arc<Caller>` as an extension, and records the outcome.
pub(super) async fn guarded<F: Future<Output = http::Response<Body>>>(
    guard: &Arc<Guard>,
    method: Method,
    request: http::Request<Body>,
    serve: impl FnOnce(http::Request<Body>) -> F,
) -> http::Response<Body> {
    let (mut head, body) = request.into_parts();
    let caller = match guard.admit(method, Origin::of(&head.headers, &head.extensions)).await {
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
