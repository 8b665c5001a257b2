//! The HTTP servers that the nodes call: a model for [`bristlecone_node::Env::http`].

use std::collections::BTreeMap;
use std::fmt;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_node::jobs::outbound::http::{Exchange, HttpError, HttpTransport};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Response, StatusCode};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// The time that a request or a response takes.
const LATENCY: Duration = Duration::from_millis(5);

/// All HTTP servers. A host without a behavior refuses connections. Cheap to clone.
#[derive(Clone, Default)]
pub struct Internet(Arc<Mutex<State>>);

/// The fate of one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// The server processes it and responds.
    Accepted,
    /// The server responds with this error, and does not process it.
    Rejected(StatusCode),
    /// The connection fails.
    Refused,
    /// The request is lost, so there is no response.
    Lost,
    /// The server processes it after this long, and its response is lost.
    Unacknowledged(Duration),
}

/// A request that a server has processed.
#[derive(Debug, Clone)]
pub struct Arrival {
    pub at: Instant,
    pub body: Bytes,
}

#[derive(Default)]
struct State {
    behaviors: BTreeMap<String, Box<dyn FnMut() -> Fate + Send>>,
    /// By URL.
    arrivals: BTreeMap<String, Vec<Arrival>>,
    /// The number of requests that were sent, by host.
    requests: BTreeMap<String, usize>,
}

impl Internet {
    /// Lets `behavior` decide the fate of each further request to `host`.
    pub fn serve(&self, host: &str, behavior: impl FnMut() -> Fate + Send + 'static) {
        self.0.lock().behaviors.insert(host.into(), Box::new(behavior));
    }

    /// Returns the processed requests for a URL.
    pub fn arrivals(&self, url: &str) -> Vec<Arrival> {
        self.0.lock().arrivals.get(url).cloned().unwrap_or_default()
    }

    /// Returns the number of requests that were sent to `host`, whatever their fate.
    pub fn requests(&self, host: &str) -> usize {
        self.0.lock().requests.get(host).copied().unwrap_or(0)
    }

    async fn carry(&self, exchange: Exchange) -> Result<Response<Bytes>, HttpError> {
        let fate = {
            let mut state = self.0.lock();
            let host = exchange.url.host_str().unwrap_or_default();
            *state.requests.entry(host.into()).or_default() += 1;
            state
                .behaviors
                .get_mut(host)
                .map_or(Fate::Refused, |behavior| behavior())
        };
        // The request is on its way even if its sender crashes.
        if let Fate::Accepted | Fate::Unacknowledged(_) = fate {
            let delay = if let Fate::Unacknowledged(delay) = fate {
                delay
            } else {
                LATENCY
            };
            tokio::spawn(self.clone().arrive(exchange, delay));
        }
        sleep(2 * LATENCY).await;
        let mut response = Response::new(Bytes::new());
        match fate {
            Fate::Accepted => {}
            Fate::Rejected(status) => *response.status_mut() = status,
            Fate::Refused => return Err(HttpError::Transport("connection refused".into())),
            Fate::Lost | Fate::Unacknowledged(_) => pending().await,
        }
        Ok(response)
    }

    async fn arrive(self, exchange: Exchange, delay: Duration) {
        sleep(delay).await;
        let arrival = Arrival {
            at: Instant::now(),
            body: exchange.body,
        };
        self.0
            .lock()
            .arrivals
            .entry(exchange.url.into())
            .or_default()
            .push(arrival);
    }
}

impl HttpTransport for Internet {
    fn exchange(&self, exchange: Exchange) -> BoxFuture<'_, Result<Response<Bytes>, HttpError>> {
        self.carry(exchange).boxed()
    }

    fn requests_max(&self) -> usize {
        2_048
    }
}

impl fmt::Debug for Internet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Internet").finish_non_exhaustive()
    }
}
