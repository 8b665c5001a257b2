//! The HTTP server of the metrics port.
//!
//! # Contract
//! A connection carries one request and has a deadline. Any connection may be evicted for a new one, and metrics are
//! rendered off the runtime's threads, so neither a flood nor a hung scraper keeps a probe waiting.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use bristlecone_storage::runtime::Tasks;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until, timeout};
use tower::ServiceExt;

use crate::listen::{FileBudget, Pool, Slot, State};

/// Time for the request line and headers to arrive.
const HEADER_TIME: Duration = Duration::from_secs(5);
/// Time for the whole exchange. Prometheus gives up after ten seconds by default.
const CONNECTION_TIME: Duration = Duration::from_secs(30);
const HEADER_BYTES_MAX: usize = 32 << 10;
/// After a rendering, the next waits this many times as long as it took: scrapers get a fifth of a core at most.
const REST_FACTOR: u32 = 4;

/// Serves `routes` on `listener`; never returns.
pub(super) async fn accept_all(listener: TcpListener, routes: Router, tasks: Tasks) {
    let pool = Pool::new("metrics", FileBudget::current().metrics);
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let Some(slot) = pool.admit().await else { continue };
                let routes = routes.clone();
                tasks.spawn_request(async move {
                    slot.run(serve_connection(stream, routes, &slot)).await;
                });
            }
            Err(error) => pool.accept_failed(&error).await,
        }
    }
}

async fn serve_connection(stream: TcpStream, routes: Router, slot: &Slot) {
    let service = hyper::service::service_fn(|request: http::Request<hyper::body::Incoming>| {
        slot.usage().set(State::IdleSince(Instant::now()));
        routes.clone().oneshot(request)
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIME)
        .max_buf_size(HEADER_BYTES_MAX)
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    match timeout(CONNECTION_TIME, connection).await {
        Ok(Err(error)) if error.is_timeout() => slot.count_closed("handshake_timeout"),
        Ok(_) => {}
        Err(_) => slot.count_closed("unread_response"),
    }
}

/// Renders the metrics, for one request at a time.
#[derive(Clone)]
pub(super) struct Renderer {
    handle: PrometheusHandle,
    tasks: Tasks,
    /// When the next rendering may begin; locked during a rendering.
    turn: Arc<Mutex<Instant>>,
}

impl Renderer {
    pub fn new(handle: PrometheusHandle, tasks: Tasks) -> Self {
        Self { handle, tasks, turn: Arc::new(Mutex::new(Instant::now())) }
    }

    /// The metrics in Prometheus's text format.
    pub async fn render(self) -> String {
        let Self { handle, tasks, turn } = self;
        let mut turn = turn.lock_owned().await;
        sleep_until(*turn).await;
        // The lock moves into the work, which goes on if the scraper disconnects.
        let render = move || {
            let started = Instant::now();
            crate::stdio::publish_metrics();
            let text = handle.render();
            *turn = Instant::now() + (started.elapsed() * REST_FACTOR).min(Duration::from_secs(1));
            text
        };
        tasks.blocking(render).await
    }
}
