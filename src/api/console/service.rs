//! Serves the console's port: rejects requests that another site has forged, and routes the others to the console's
//! files, its own endpoints or the JSON API. The node starts it through [`ConsolePort`].

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;

use bristlecone_base::memory;
use bristlecone_base::tls::{Listener, Port};
use bristlecone_proto::reply::{code, plain};
use bristlecone_runtime::Tasks;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::header::{CONTENT_TYPE, WWW_AUTHENTICATE};
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode};
use http_body_util::Full;
use tonic::body::Body;

use super::session::{Sessions, UNAUTHENTICATED};
use super::site::{Site, Target, method_not_allowed, not_found};
use super::sso::Sso;
use super::{ConsoleOptions, Response, markdown};
use crate::auth::{AuthError, BuiltinClaimMapper, StaleKeyAllowed};
use crate::connection::{self, Handler, Options, Pools};
use crate::frontend::rpcs::routes::{self, Entrance, Route};
use crate::frontend::{CONSOLE_CLIENT, Result};
use crate::grpc::ApiService;
use crate::grpc::unjoined::Unjoined;
use crate::http::{Api, Format, Transfer, browsers, response};

/// A page of another origin can send this header only with the server's consent, which the console never gives.
const CONSOLE_HEADER: &str = "x-bristlecone-console";
/// The RPCs that accept an API key which a node without a quorum cannot confirm. They only read the cluster's status.
const STATUS_RPCS: [&str; 1] = ["ClusterStatus"];
/// Maximum concurrent requests per HTTP/2 connection, which all tabs of a browser share.
const STREAMS_MAX: u32 = 256;

/// The console's port, bound but not served yet.
#[derive(Debug)]
pub struct ConsolePort {
    /// The bound socket.
    pub listener: Listener,
    /// The settings of the console.
    pub options: ConsoleOptions,
    /// The guard's claim mapper, if it is the built-in one. It has the settings of sessions and single sign-on.
    pub mapper: Option<Arc<BuiltinClaimMapper>>,
}

/// Everything that the port of a running node serves.
struct Console {
    grpc: ApiService,
    site: Arc<Site>,
    sessions: Sessions,
    sso: Sso,
    api: Api,
    /// Whether only its loopback address protects the port.
    is_local_only: bool,
}

impl ConsolePort {
    /// Serves the console with the frontend and the limits of `grpc`, until `shutdown` completes and its connections
    /// are closed.
    pub fn serve<'a>(self, grpc: &'a ApiService, pools: Pools, shutdown: BoxFuture<'a, ()>) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let Self {
                listener,
                options,
                mapper,
            } = self;
            let frontend = grpc.frontend();
            let site = Arc::new(Site::new(options));
            let console = Arc::new(Console {
                grpc: grpc.clone(),
                sessions: Sessions::new(frontend.clone(), Arc::clone(&site), mapper, listener.tls.is_some()),
                sso: Sso::new(frontend.tokens(), Arc::clone(&site)),
                site,
                api: Api::new(frontend.clone()),
                is_local_only: browsers::is_local_only(&listener, frontend.guard()),
            });
            let options = Options::of(Port::Http, pools, frontend.dynamic(), frontend.health());
            let options = Options {
                streams_max: STREAMS_MAX,
                ..options
            };
            let handler: Handler =
                Arc::new(move |request: http::Request<Body>| Arc::clone(&console).serve(request).boxed());
            connection::serve(listener, handler, options, frontend.tasks(), shutdown).await;
        })
    }

    /// Shows why the node is not ready, until `shutdown` completes.
    pub async fn serve_unjoined(self, node: Unjoined, options: Options, tasks: &Tasks, shutdown: BoxFuture<'_, ()>) {
        let site = Arc::new(Site::new(self.options));
        let handler: Handler = Arc::new(move |request: http::Request<Body>| {
            let response = site.protect(site.while_starting(&request.into_parts().0, &node.reason()));
            ready(Ok::<_, Infallible>(response.map(|body| Body::new(Full::new(body))))).boxed()
        });
        connection::serve(
            self.listener,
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
}

impl Console {
    async fn serve(
        self: Arc<Self>,
        request: http::Request<Body>,
    ) -> std::result::Result<http::Response<Body>, Infallible> {
        let (mut head, body) = request.into_parts();
        let mut transfer = Transfer::new(&head, body, Arc::clone(self.grpc.uploads()));
        let response = self.respond(&mut head, &mut transfer).await;
        let mut response = response.unwrap_or_else(|rejection| response::error(rejection, Format::DEFAULT));
        if response.status() == StatusCode::UNAUTHORIZED {
            response
                .headers_mut()
                .insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        Ok(transfer.send(self.site.protect(response), &self.grpc.frontend().memory().responses))
    }

    async fn respond(&self, head: &mut Parts, transfer: &mut Transfer) -> Result<Response> {
        // These come before the session is attached, because a bearer token exempts a request from the origin check.
        browsers::check(
            head,
            &self.grpc.frontend().settings().http.allowed_hosts,
            self.is_local_only,
        )?;
        check_sent_by_script(head)?;
        let uri = head.uri.clone();
        match self.site.target(uri.path()) {
            Target::Outside(response) => Ok(response),
            Target::Asset(path) => Ok(embedded(self.site.file(path, head), transfer)),
            Target::Page => Ok(embedded(self.site.page(head), transfer)),
            Target::Console(path) => self.endpoint(path, head, transfer).await,
            Target::Api => {
                let target = uri
                    .path_and_query()
                    .and_then(|target| self.without_public_path(target.as_str()));
                head.uri = target.unwrap_or_default();
                self.sessions.attach(head);
                let response = self.api.handle(head, transfer).await;
                self.explain_denial(head, response).await
            }
        }
    }

    /// Serves a path below `/console/`.
    async fn endpoint(&self, path: &str, head: &mut Parts, transfer: &mut Transfer) -> Result<Response> {
        if let Some(name) = path.strip_prefix("rpc/") {
            return self.rpc(name, head, transfer).await;
        }
        let is_declared = |route: &Route| {
            let Entrance::Console(_, declared) = route.entrance else {
                return false;
            };
            declared.strip_prefix("/console/") == Some(path)
        };
        if !routes::all().any(is_declared) {
            return Ok(not_found());
        }
        Ok(match (path, head.method.as_str()) {
            ("session", "GET") => self.sessions.describe(head).await,
            ("session", "POST") => self.sessions.sign_in(head, transfer).await?,
            ("session", "DELETE") => self.sessions.sign_out(head),
            ("session", _) => method_not_allowed("GET, POST, DELETE"),
            ("markdown", "POST") => {
                let memory = self.sessions.admit_user(&routes::MARKDOWN, head).await?;
                let response = memory::within(Some(memory.clone()), markdown::respond(transfer)).await?;
                transfer.hold(memory.take_response());
                response
            }
            ("markdown", _) => method_not_allowed("POST"),
            ("sso", "GET") => self.sso.start(&self.sessions, head).await,
            ("sso/callback", "GET") => self.sso.finish(&self.sessions, head).await,
            ("sso" | "sso/callback", _) => method_not_allowed("GET"),
            _ => not_found(),
        })
    }

    async fn rpc(&self, name: &str, head: &mut Parts, transfer: &mut Transfer) -> Result<Response> {
        if head.method != Method::POST {
            return Ok(method_not_allowed("POST"));
        }
        self.sessions.attach(head);
        if STATUS_RPCS.contains(&name) {
            head.extensions.insert(StaleKeyAllowed);
        }
        head.headers
            .insert("client-name", HeaderValue::from_static(CONSOLE_CLIENT));
        let response = self.api.handle_named(name, head, transfer).await;
        self.explain_denial(head, response).await
    }

    /// Turns a 403 response into 401 if the caller is not signed in. Like Temporal, the API responds with 403 both to
    /// an unknown caller and to a caller without the required role. The console's script must ask only the unknown
    /// caller to sign in.
    async fn explain_denial(&self, head: &Parts, response: Response) -> Result<Response> {
        if response.status() != StatusCode::FORBIDDEN || !self.grpc.frontend().guard().is_enforcing() {
            return Ok(response);
        }
        match self.sessions.identify(head).await {
            Ok(None) => Err(plain(
                UNAUTHENTICATED,
                "you are not signed in, or your session has expired",
            )),
            Err(AuthError::Invalid(reason)) => Err(plain(UNAUTHENTICATED, reason)),
            Ok(Some(_)) | Err(AuthError::Unavailable(_)) => Ok(response),
        }
    }

    fn without_public_path(&self, target: &str) -> Option<http::Uri> {
        target
            .strip_prefix(self.site.options.base().trim_end_matches('/'))?
            .parse()
            .ok()
    }
}

fn embedded(file: Response, transfer: &mut Transfer) -> Response {
    transfer.share_body();
    file
}

/// Rejects a write that a form, or a script without the server's consent, could have sent.
fn check_sent_by_script(head: &Parts) -> Result<()> {
    let media_type = head
        .headers
        .get(CONTENT_TYPE)
        .and_then(|value| value.to_str().ok()?.parse::<mime::Mime>().ok());
    let is_json = media_type.is_some_and(|found| found.type_() == mime::APPLICATION && found.subtype() == mime::JSON);
    let is_marked = head.headers.get(CONSOLE_HEADER).is_some_and(|value| value == "1");
    if head.method.is_safe() || (is_marked && (is_json || head.method == Method::DELETE)) {
        return Ok(());
    }
    metrics::counter!("http_requests_blocked", "reason" => "header").increment(1);
    let message = "this request needs the headers X-Bristlecone-Console: 1 and Content-Type: application/json";
    Err(plain(code::PERMISSION_DENIED, message))
}
