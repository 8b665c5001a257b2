//! The file descriptor budget and the bounded connection pools of the API, internal and metrics ports.
//!
//! # Contract
//! Each port has a separate [`Pool`], sized by the [`FileBudget`], so a flood on one port cannot take descriptors from
//! another port or from storage. An accept error never ends a listener.

mod address;
mod budget;
mod own_host;
mod pool;

use std::io;

use socket2::SockRef;
use tokio::net::{TcpListener, ToSocketAddrs};

pub use address::host_of;
pub use budget::{FileBudget, LIMIT_ADVISED as OPEN_FILES_ADVISED, LIMIT_MIN as OPEN_FILES_MIN};
pub use own_host::{own_host, own_wildcard};
pub use pool::{Pool, Slot, State, Usage};

/// Connections that may wait to be accepted. A backlog of the default size, 128, overflows when all clients of a
/// stopping node reconnect at once, and each dropped SYN costs a second. The kernel caps this at `net.core.somaxconn`.
const BACKLOG: i32 = 4_096;

/// Listens on `address`.
///
/// # Errors
/// Fails if the address cannot be resolved or bound.
pub async fn bind(address: impl ToSocketAddrs) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(address).await?;
    SockRef::from(&listener).listen(BACKLOG)?;
    Ok(listener)
}
