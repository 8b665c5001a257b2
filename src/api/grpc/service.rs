//! Routes each HTTP/2 request of the API port by its path, to the frontend or to an *auxiliary* service: health checks,
//! reflection or the test service.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};

use bristlecone_base::memory::{Account, Charge, Exhausted, Tenant};
use bristlecone_base::tls::{Listener, Port};
use bristlecone_migrate::temporal;
use bristlecone_proto::{OWN_DESCRIPTORS, Priority};
use futures::future::{BoxFuture, Shared};
use futures::{FutureExt, StreamExt};
use http_body_util::{BodyExt, BodyStream, Full, StreamBody};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};
use tonic_reflection::server::Builder;
use tower::ServiceExt;

use super::temporal_admin::Alias;
use super::test_service::{TestCall, served_descriptors};
use super::{access, codec, headers, status, temporal_admin, upload};
use crate::auth::{Caller, Origin};
use crate::connection::{self, Client, Handler, Options, Paid, Pools, Running, Sender, Unsent, Uploads};
use crate::frontend::admission::{AdmittedCall, Endpoint, GUEST_REQUEST_BYTES_MAX};
use crate::frontend::rpcs::routes::{self, Entrance, Route};
use crate::frontend::rpcs::{self, OPERATOR_SERVICE, SMALL_REQUEST_BYTES_MAX, WORKFLOW_SERVICE};
use crate::frontend::{Call, CallMetadata, Frontend, GUESTS, errors};

/// Service names that health checks may ask about. The empty name means the whole node.
pub(super) const HEALTH_NAMES: [&str; 3] = ["", WORKFLOW_SERVICE, OPERATOR_SERVICE];

/// The calls of the auxiliary services, by request path.
static ROUTES: LazyLock<HashMap<String, &Route>> = LazyLock::new(|| {
    let served = routes::all().filter(|route| matches!(route.entrance, Entrance::Grpc | Entrance::GrpcStream));
    served.map(|route| (route.method.path(), route)).collect()
});

/// All gRPC services of the API port: Temporal's API, the admin service, health checks and reflection.
#[derive(Clone)]
pub struct ApiService {
    frontend: Frontend,
    /// The endpoints of the frontend, by request path.
    endpoints: Arc<HashMap<String, Endpoint>>,
    health: HealthReporter,
    health_service: Routes,
    /// Built on first use, because that decodes all descriptors, and few clients ask for them.
    reflection: Shared<BoxFuture<'static, Routes>>,
    uploads: Arc<Uploads>,
}

impl ApiService {
    /// Creates the service. The metrics recorder must already be installed.
    pub fn new(frontend: Frontend) -> Self {
        let endpoints = rpcs::all().map(|rpc| (rpc.method().path(), Endpoint::new(rpc)));
        let endpoints = Arc::new(endpoints.collect());
        let reporter = HealthReporter::new();
        let health_service = Routes::new(HealthServer::new(HealthService::from_health_reporter(reporter.clone())));
        let uploads = Arc::new(Uploads::new(frontend.memory().uploads.clone()));
        let tasks = frontend.tasks().clone();
        let has_test_service = frontend.test_clock().is_some();
        let build = move || reflection(&served_descriptors(has_test_service));
        let reflection = async move { tasks.blocking(build).await }.boxed().shared();
        Self {
            frontend,
            endpoints,
            health: reporter,
            health_service,
            reflection,
            uploads,
        }
    }

    /// Returns the frontend that handles the API's calls.
    pub fn frontend(&self) -> &Frontend {
        &self.frontend
    }

    /// Returns the request bodies that the node is receiving.
    pub(crate) fn uploads(&self) -> &Arc<Uploads> {
        &self.uploads
    }

    /// Serves the API port until `shutdown` completes and its connections are closed.
    pub fn listen<'a>(&'a self, listener: Listener, pools: Pools, shutdown: BoxFuture<'a, ()>) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let options = Options::of(Port::Api, pools, self.frontend.dynamic(), self.frontend.health());
            let service = self.clone();
            let handler: Handler = Arc::new(move |request| service.respond(request));
            tokio::select! {
                () = connection::serve(listener, handler, options, self.frontend.tasks(), shutdown) => {}
                () = self.follow_readiness(self.frontend.health().watch_wants_clients()) => {}
            }
        })
    }

    /// Sets the status that health checks return.
    pub async fn set_serving(&self, serving: bool) {
        let status = if serving {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        };
        for name in HEALTH_NAMES {
            self.health.set_service_status(name, status).await;
        }
    }

    /// Keeps the health status in sync with the node's readiness. Never returns.
    async fn follow_readiness(&self, mut ready: watch::Receiver<bool>) {
        loop {
            let serving = *ready.borrow_and_update() && !self.frontend.is_draining();
            self.set_serving(serving).await;
            if ready.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    fn respond(&self, request: http::Request<Body>) -> BoxFuture<'static, Result<http::Response<Body>, Infallible>> {
        self.clone().serve(request).map(Ok).boxed()
    }

    async fn serve(self, request: http::Request<Body>) -> http::Response<Body> {
        // A migration meant this call for Temporal. Reject it, so that a wrong address cannot make a cluster forward
        // calls to itself.
        if request.headers().contains_key(temporal::MIGRATION_HEADER) {
            return temporal::errors::not_temporal().into_http();
        }
        let alias = Alias::of(request.uri().path());
        let path = match alias {
            Some(alias) => alias.served_path(),
            None => request.uri().path(),
        };
        let Some(endpoint) = self.endpoints.get(path) else {
            let Some(route) = ROUTES.get(path).copied() else {
                // An unknown method gets `UNIMPLEMENTED`, on which clients rely to detect an older server.
                return temporal_admin::refusal(path)
                    .unwrap_or_else(|| tonic::Status::unimplemented(""))
                    .into_http();
            };
            let serve = |request| self.serve_other_in_time(route, request);
            return Box::pin(access::guarded(self.frontend.guard(), route.method, request, serve)).await;
        };
        let is_reserved = request.extensions().get::<Client>().is_some_and(Client::is_reserved);
        if is_reserved && !endpoint.rpc().is_for_operators() {
            let message = "this node has reached its connection limit; retry on another node";
            return tonic::Status::unavailable(message).into_http();
        }
        let polls_end = request.extensions().get::<Client>().and_then(Client::polls_end);
        let metadata = CallMetadata {
            polls_end,
            ..headers::metadata(request.headers())
        };
        let origin = Origin::of(request.headers(), request.extensions());
        let admission = endpoint.admit(&self.frontend, &metadata, origin).await;
        admission.run(|call| self.exchange(call, alias, request)).await
    }

    /// Reads the request of an admitted call, passes it to the frontend, and builds the response.
    async fn exchange(
        &self,
        call: AdmittedCall,
        alias: Option<Alias>,
        request: http::Request<Body>,
    ) -> http::Response<Body> {
        let (head, body) = request.into_parts();
        let client = head.extensions.get::<Client>().cloned();
        let mut bytes_max = request_bytes_max(&call, self.frontend.extra_request_bytes());
        if alias.is_some() {
            bytes_max = bytes_max.min(SMALL_REQUEST_BYTES_MAX);
        }
        let headers = codec::needed_headers(&head.headers);
        drop(head);
        let connection = client.as_ref().map_or(Tenant::NONE, Client::tenant);
        let mut request = match upload::receive(&self.uploads, connection, body, bytes_max).await {
            Ok(body) => http::Request::new(Body::new(Full::new(body))),
            Err(status) => return status.into_http(),
        };
        *request.headers_mut() = headers;
        let running = client.map(|client| client.begin_call(Sender::of(call.caller())));
        let memory = call.memory();
        let handle = move |message: bytes::Bytes| match alias.map(|alias| alias.translate(&message)) {
            None => call.handle_encoded(message),
            Some(Ok(translated)) => call.handle_encoded(translated),
            Some(Err(rejection)) => std::future::ready(Err(rejection)).boxed(),
        };
        let response = codec::serve(request, bytes_max, Box::new(handle)).await;
        until_sent(response, memory.take_response(), running)
    }

    async fn serve_other_in_time(&self, route: &Route, request: http::Request<Body>) -> http::Response<Body> {
        let deadline = Call::new(&headers::metadata(request.headers()), Instant::now()).hard_deadline();
        let response = tokio::time::timeout_at(deadline, self.serve_other(route, request)).await;
        let response = response.unwrap_or_else(|_| Err(status::of(errors::deadline_exceeded())));
        response.unwrap_or_else(tonic::Status::into_http)
    }

    /// Serves a call to an auxiliary service.
    async fn serve_other(
        &self,
        route: &Route,
        request: http::Request<Body>,
    ) -> Result<http::Response<Body>, tonic::Status> {
        let is_stream = route.entrance == Entrance::GrpcStream;
        let client = request.extensions().get::<Client>().cloned();
        let sender = Sender::of(request.extensions().get::<Arc<Caller>>().map(Arc::as_ref));
        let budget = self.frontend.memory();
        let connection = client.as_ref().map_or(Tenant::NONE, Client::tenant);
        let bytes_max = if sender == Sender::Guest {
            GUEST_REQUEST_BYTES_MAX
        } else {
            SMALL_REQUEST_BYTES_MAX
        };
        // Reflection is the only service that takes several messages, so its body is passed on unread. It needs a role,
        // and accepts no compression.
        let request = if is_reflection(route) {
            request
        } else {
            upload::receive_plain(&self.uploads, request, bytes_max).await?
        };
        let running = if is_stream {
            None
        } else {
            client.map(|client| client.begin_call(sender))
        };
        let account = if is_stream { &budget.requests } else { &budget.responses };
        let charge = charge_response(account, route, sender, connection, running.as_ref());
        let charge = charge.map_err(|exhausted| status::of(exhausted.into()))?;
        let response = self.route_other(route, request).await;
        let response = if is_stream {
            response.map(|body| self.until_drained(body))
        } else {
            response
        };
        Ok(until_sent(response, charge, running))
    }

    async fn route_other(&self, route: &Route, request: http::Request<Body>) -> http::Response<Body> {
        if let Some(call) = TestCall::of(&self.frontend, route) {
            return call.serve(request).await;
        }
        let service = if is_reflection(route) {
            self.reflection.clone().await
        } else {
            self.health_service.clone()
        };
        let Ok(response) = service.oneshot(request).await;
        response
    }

    /// Ends a long-lived stream with `UNAVAILABLE` when the node drains, so that it does not block shutdown.
    fn until_drained(&self, body: Body) -> Body {
        if http_body::Body::is_end_stream(&body) {
            return body;
        }
        let frontend = self.frontend.clone();
        let frames = BodyStream::new(body).take_until(async move { frontend.drained().await });
        // This runs only if the drain ended the stream. A stream that ends normally sends its own trailers, and the
        // body is not read any further after those.
        let stopping = futures::stream::once(async {
            let mut trailers = http::HeaderMap::new();
            status::of(errors::stopping())
                .add_header(&mut trailers)
                .map(|()| http_body::Frame::trailers(trailers))
        });
        Body::new(StreamBody::new(frames.chain(stopping)))
    }
}

impl tower::Service<http::Request<Body>> for ApiService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        self.respond(request)
    }
}

impl std::fmt::Debug for ApiService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ApiService")
    }
}

/// Keeps `charge` and `running` alive until the response is written.
fn until_sent(mut response: http::Response<Body>, charge: Charge, running: Option<Running>) -> http::Response<Body> {
    if http_body::Body::is_end_stream(response.body()) {
        return response;
    }
    response.extensions_mut().insert(Paid::Whole);
    let unsent = Unsent::new(charge, running);
    response.map(|body| Body::new(body.map_frame(move |frame| frame.map_data(|data| unsent.tie(data)))))
}

/// Returns the maximum size in bytes of a call's request. `extra_bytes` is what raised payload limits add to the
/// default limit of Temporal's API.
pub(crate) fn request_bytes_max(call: &AdmittedCall, extra_bytes: usize) -> usize {
    call.request_bytes_max()
        .unwrap_or(codec::REQUEST_BYTES_MAX + extra_bytes)
}

/// Charges the response to a call of an auxiliary service, which its client may leave unread. Neither anonymous callers
/// nor a tenant can get a larger share of memory by opening more connections.
///
/// A connection's only call is not charged, so that a load balancer's health check succeeds even when the caller's
/// share is used up.
fn charge_response(
    account: &Account,
    route: &Route,
    sender: Sender,
    connection: Tenant,
    running: Option<&Running>,
) -> Result<Charge, Exhausted> {
    let (tenant, priority) = match sender {
        Sender::Trusted => (connection, route.priority),
        _ if running.is_some_and(|running| running.began_alone) => return Ok(account.charge(connection, 0)),
        Sender::Guest => (Tenant::of(GUESTS), Priority::Waiter),
        Sender::Tenant(tenant) => (Tenant::numbered(tenant), Priority::Waiter),
    };
    account.try_charge(tenant, route.response.reserved_bytes(), priority)
}

/// Returns whether the route belongs to either version of the reflection service.
fn is_reflection(route: &Route) -> bool {
    route.method.name == routes::REFLECTION.method.name
}

fn reflection(api_descriptors: &[u8]) -> Routes {
    let builder = || {
        Builder::configure()
            .register_encoded_file_descriptor_set(api_descriptors)
            .register_encoded_file_descriptor_set(OWN_DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let valid = "the descriptors are generated at build time";
    let v1 = builder().build_v1().expect(valid);
    let v1alpha = builder().build_v1alpha().expect(valid);
    Routes::new(v1.max_decoding_message_size(SMALL_REQUEST_BYTES_MAX))
        .add_service(v1alpha.max_decoding_message_size(SMALL_REQUEST_BYTES_MAX))
}

#[cfg(test)]
mod tests {
    use bristlecone_base::listen::Pool;
    use bristlecone_base::memory::{Budget, Plan};

    use super::*;

    #[tokio::test]
    async fn unread_anonymous_responses_leave_memory_for_other_calls_and_health_checks() {
        let account = Budget::new(Plan::development()).responses.clone();
        let pool = Pool::new("test", 32);
        let mut unread = Vec::new();
        for _ in 0..32 {
            let client = Client::new(pool.admit().await.expect("not full").usage().clone(), false);
            let call = || {
                let running = client.clone().begin_call(Sender::Guest);
                charge_response(
                    &account,
                    &routes::HEALTH_CHECK,
                    Sender::Guest,
                    client.tenant(),
                    Some(&running),
                )
                .ok()
                .map(|charge| (charge, running))
            };
            unread.push(call().expect("a connection's only call is admitted"));
            unread.extend(std::iter::from_fn(call));
        }
        account
            .check(Tenant::of("shop"), SMALL_REQUEST_BYTES_MAX, Priority::Start)
            .expect("there is room");
    }
}
