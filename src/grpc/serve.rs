//! The listener of the API port.
//!
//! # Contract
//! - Connections are limited by the memory budget and by open files; see `connections.rs`.
//! - Clients may ping as often as they like, with and without calls under way. A connection that does not
//!   answer the server's own pings is closed.
//! - Stopping: no new connections, long polls end with empty answers, the rest has [`STOP_TIME`].

use std::future::Future;
use std::time::Duration;

use tokio::net::TcpListener;
use tonic::transport::Server;

use super::ApiService;
use super::connections::Connections;

const CONNECTIONS_MAX: usize = 10_000;
/// Calls under way on one connection. A worker has one connection and as many calls as pollers and
/// running activities.
const STREAMS_MAX: u32 = 4_096;
/// Bytes that a client may send ahead, for one call and for all.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
const HEADER_LIST_BYTES_MAX: u32 = 64 << 10;
/// A silent connection is pinged, and closed when it does not answer.
const PING_AFTER: Duration = Duration::from_secs(60);
const PING_TIMEOUT: Duration = Duration::from_secs(10);
/// How long calls may go on after `shutdown`.
const STOP_TIME: Duration = Duration::from_secs(10);

/// Serves until `shutdown` completes, and what is under way then for a while longer.
pub async fn serve(
    listener: TcpListener,
    service: ApiService,
    shutdown: impl Future<Output = ()>,
) -> Result<(), tonic::transport::Error> {
    let edge = service.edge().clone();
    let (stopped, stopping) = tokio::sync::oneshot::channel::<()>();
    let shutdown = async {
        shutdown.await;
        edge.drain();
        edge.set_serving(false).await;
        // The receiver lives as long as this future.
        let _ = stopped.send(());
    };
    let following = service.edge().clone();
    let readiness = following.cluster().parts().health.watch_ready();
    // Half of the files that the process may have open are left to the log, the rows and other nodes.
    let connections_max = CONNECTIONS_MAX.min(crate::process::raise_open_files() / 2);
    let connections_max = connections_max.min(following.cluster().parts().memory.plan.connections_max());
    let connections = Connections::default();
    let serving = Server::builder()
        .max_concurrent_streams(STREAMS_MAX)
        // By default twenty calls that were given up before they were read pass for an attack, and end the connection
        // with all its other calls. A node that stood still for a moment finds many more.
        .http2_max_pending_accept_reset_streams(Some(STREAMS_MAX as usize))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_max_header_list_size(HEADER_LIST_BYTES_MAX)
        .http2_keepalive_interval(Some(PING_AFTER))
        .http2_keepalive_timeout(Some(PING_TIMEOUT))
        .serve_with_incoming_shutdown(service, connections.accept(listener, connections_max), shutdown);
    let too_late = async {
        match stopping.await {
            Ok(()) => tokio::time::sleep(STOP_TIME).await,
            Err(_) => std::future::pending().await,
        }
    };
    tokio::select! {
        served = serving => served,
        () = following.follow_readiness(readiness) => Ok(()),
        () = connections.close_slow_readers() => Ok(()),
        () = too_late => {
            tracing::warn!("calls that were still under way were given up");
            Ok(())
        }
    }
}
