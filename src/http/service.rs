//! Routes each request of the HTTP port by its path.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;

use bristlecone_storage::runtime::Tasks;
use bytes::Bytes;
use futures::FutureExt;
use http::StatusCode;
use http_body_util::Full;
use tonic::body::Body;
use tower::service_fn;

use super::nexus;
use super::transfer::Transfer;
use crate::connection::{self, Options, Pools, STREAMS_MAX, Uploads};
use crate::frontend::Frontend;
use crate::grpc::ApiService;
use crate::grpc::unjoined::Unjoined;
use crate::tls::{Listener, Port};

/// Everything that the HTTP port serves.
pub struct HttpService {
    frontend: Frontend,
    uploads: Arc<Uploads>,
}

impl HttpService {
    /// Creates a service that shares the frontend and the limits of `api`.
    pub fn new(api: &ApiService) -> Self {
        Self { frontend: api.frontend().clone(), uploads: Arc::clone(api.uploads()) }
    }

    /// Serves the HTTP port until `shutdown` completes and its connections are closed.
    pub async fn listen(self, listener: Listener, pools: Pools, shutdown: impl Future<Output = ()>) {
        let (dynamic, tasks) = (Arc::clone(self.frontend.dynamic()), self.frontend.tasks().clone());
        let options = Options { port: Port::Http, pools, streams_max: STREAMS_MAX, dynamic };
        let shared = Arc::new(self);
        let service = service_fn(move |request: http::Request<Body>| Arc::clone(&shared).serve(request).boxed());
        connection::serve(listener, service, options, &tasks, shutdown).await;
    }

    async fn serve(self: Arc<Self>, request: http::Request<Body>) -> Result<http::Response<Body>, Infallible> {
        let (head, body) = request.into_parts();
        let mut transfer = Transfer::new(&head, body, Arc::clone(&self.uploads));
        let response = nexus::handle(&self.frontend, &head, &mut transfer).await;
        let response = response.unwrap_or_else(|| text(StatusCode::NOT_FOUND, "Not Found".into()));
        Ok(transfer.send(response, &self.frontend.memory().responses))
    }
}

/// Responds to every request with the reason why the node is not ready, until `shutdown` completes.
pub(crate) async fn serve_unjoined(
    listener: Listener,
    node: Unjoined,
    options: Options,
    tasks: &Tasks,
    shutdown: impl Future<Output = ()>,
) {
    let service = service_fn(move |_: http::Request<Body>| {
        let response = text(StatusCode::SERVICE_UNAVAILABLE, node.reason());
        ready(Ok::<_, Infallible>(response.map(|body| Body::new(Full::new(body)))))
    });
    connection::serve(listener, service, Options { port: Port::Http, ..options }, tasks, shutdown).await;
}

fn text(status: StatusCode, text: String) -> http::Response<Bytes> {
    let mut response = http::Response::new(text.into());
    *response.status_mut() = status;
    response
}
