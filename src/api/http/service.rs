//! Serves the HTTP port: routes each request by its path to the OpenAPI documents, the Nexus routes or the JSON API.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;

use bristlecone_base::tls::{Listener, Port};
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::reply::{code, plain};
use bristlecone_runtime::Tasks;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::StatusCode;
use http::request::Parts;
use http_body_util::Full;
use tonic::body::Body;

use super::api::Api;
use super::json::Format;
use super::openapi::Version;
use super::transfer::Transfer;
use super::{browsers, nexus, response};
use crate::auth::Origin;
use crate::connection::{self, Handler, Options, Pools, Uploads};
use crate::frontend::Frontend;
use crate::frontend::rpcs::routes;
use crate::grpc::ApiService;
use crate::grpc::unjoined::Unjoined;

/// Everything that the HTTP port serves.
pub struct HttpService {
    frontend: Frontend,
    uploads: Arc<Uploads>,
    api: Api,
    /// Whether only its loopback address protects the port.
    is_local_only: bool,
}

impl HttpService {
    /// Serves the HTTP port with the frontend and the limits of `grpc`, until `shutdown` completes and its connections
    /// are closed.
    pub fn listen<'a>(
        grpc: &'a ApiService,
        listener: Listener,
        pools: Pools,
        shutdown: BoxFuture<'a, ()>,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let frontend = grpc.frontend();
            let shared = Arc::new(Self {
                frontend: frontend.clone(),
                uploads: Arc::clone(grpc.uploads()),
                api: Api::new(frontend.clone()),
                is_local_only: browsers::is_local_only(&listener, frontend.guard()),
            });
            let options = Options::of(Port::Http, pools, frontend.dynamic(), frontend.health());
            let handler: Handler =
                Arc::new(move |request: http::Request<Body>| Arc::clone(&shared).serve(request).boxed());
            connection::serve(listener, handler, options, frontend.tasks(), shutdown).await;
        })
    }

    async fn serve(self: Arc<Self>, request: http::Request<Body>) -> Result<http::Response<Body>, Infallible> {
        let (head, body) = request.into_parts();
        let mut transfer = Transfer::new(&head, body, Arc::clone(&self.uploads));
        let response = self.respond(&head, &mut transfer).await;
        let response = response.unwrap_or_else(|rejection| response::error(rejection, Format::DEFAULT));
        Ok(transfer.send(response, &self.frontend.memory().responses))
    }

    async fn respond(&self, head: &Parts, transfer: &mut Transfer) -> Result<http::Response<Bytes>, Rejection> {
        browsers::check(head, &self.frontend.settings().http.allowed_hosts, self.is_local_only)?;
        if head.method == http::Method::GET
            && let Some(version) = Version::at(head.uri.path())
        {
            self.frontend
                .admit_route(&routes::OPENAPI, Origin::of(&head.headers, &head.extensions))
                .await?;
            transfer.share_body();
            return Ok(response::of(StatusCode::OK, version.media_type(), version.document()));
        }
        Ok(match nexus::handle(&self.frontend, head, transfer).await {
            Some(response) => response,
            None => self.api.handle(head, transfer).await,
        })
    }
}

/// Responds to every request with the reason why the node is not ready, until `shutdown` completes.
pub async fn serve_unjoined(
    listener: Listener,
    node: Unjoined,
    options: Options,
    tasks: &Tasks,
    shutdown: BoxFuture<'_, ()>,
) {
    let handler: Handler = Arc::new(move |_: http::Request<Body>| {
        let response = response::error(plain(code::UNAVAILABLE, node.reason()), Format::DEFAULT);
        ready(Ok::<_, Infallible>(response.map(|body| Body::new(Full::new(body))))).boxed()
    });
    connection::serve(
        listener,
        handler,
        Options {
            port: Port::Http,
            ..options
        },
        tasks,
        shutdown,
    )
    .await;
}
