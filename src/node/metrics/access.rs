//! Authorizes requests for `/metrics`. The metrics name every namespace, so the caller needs read access to the whole
//! cluster.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::MethodRouter;
use bristlecone_api::auth::{Guard, Origin, Refusal};
use bristlecone_api::frontend::rpcs::routes::METRICS;

/// Returns `route`, restricted to the callers that `guard` allows to read the cluster.
pub(super) fn guarded<S: Clone + Send + Sync + 'static>(route: MethodRouter<S>, guard: Arc<Guard>) -> MethodRouter<S> {
    route.layer(middleware::from_fn_with_state(guard, check))
}

async fn check(State(guard): State<Arc<Guard>>, request: Request, next: Next) -> Response {
    let origin = Origin::of(request.headers(), request.extensions());
    match guard.admit(METRICS.method, origin).await {
        Ok(_) => next.run(request).await,
        Err(Refusal::Unauthenticated(reason)) => {
            (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Bearer")], reason).into_response()
        }
        Err(Refusal::Forbidden(reason)) => (StatusCode::FORBIDDEN, reason).into_response(),
        Err(Refusal::Unavailable(reason)) => (StatusCode::SERVICE_UNAVAILABLE, reason).into_response(),
    }
}
