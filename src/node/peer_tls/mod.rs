//! Keeps a node's credentials for TLS between nodes: its keyring, its certificate and its join tokens.
//!
//! Nodes use either external certificates or the built-in CA. Startup calls [`NodeTls`], which gives the current
//! credentials to the transport.
//!
//! # Contract
//! The keyring is the file `peer-keys` in the data directory. It holds the node's key, the CA and the join token, and
//! is replaced atomically. A node that has a keyring never starts in plaintext.
//!
//! | crash after | state on disk | recovery |
//! | --- | --- | --- |
//! | the node's key is announced | a keyring with that key | the retried join announces the same key |
//! | the CA is stored | a keyring, no identity | the same; the CA is discarded and obtained again |
//! | the identity is written | both | any start; it needs no token |

mod builtin;
mod options;
mod rotation;
mod sharing;
#[cfg(test)]
mod tests;
mod upkeep;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use anyhow::ensure;
use bristlecone_proto::record::Keyring;
use bristlecone_runtime::{Clock, Tasks};
use bytes::Bytes;
use parking_lot::Mutex;

pub use options::{PeerCertificates, PeerTlsOptions};

use bristlecone_base::tls::CertificateInfo;
use bristlecone_engine::metadata::{Meta, MetaView};
use bristlecone_transport::tls::{Credentials, PeerTls, authority, named_node, token};
use bristlecone_transport::{Handler, Peers};
use builtin::Issued;
use options::Source;

use crate::config::NodeConfig;
use crate::env::Env;
use crate::identity::DataDir;
use crate::membership::bootstrap::Startup;
use crate::membership::founding::FIRST_NODE_ID;

/// The hooks of node TLS into a node's startup, in the order of their use. Without TLS, they do nothing.
#[derive(Debug)]
pub(super) struct NodeTls(Option<Arc<Shared>>);

#[derive(Debug)]
struct Shared {
    source: Source,
    /// The digest of the node's key. Empty with external certificates.
    peer_key: Bytes,
    state: Mutex<State>,
    /// Whether the last read barrier on the metadata has succeeded, so that this node knows every member; see
    /// [`upkeep::confirm_view`].
    is_view_current: AtomicBool,
    meta: OnceLock<Meta>,
    tls: Arc<PeerTls>,
    peers: Peers,
    dir: Arc<DataDir>,
    clock: Arc<dyn Clock>,
    tasks: Tasks,
}

#[derive(Debug)]
struct State {
    keyring: Arc<Keyring>,
    issued: Issued,
}

impl NodeTls {
    /// Loads the credentials, and makes `peers` require TLS if the node is configured for it or has used it before.
    ///
    /// # Errors
    /// A file is invalid, or the node was started without the settings for the kind of TLS that it has used before.
    pub(super) async fn open(config: &NodeConfig, env: &Env, peers: &Peers) -> anyhow::Result<Self> {
        let dir = env.data_dir(config)?;
        let stored = dir.keyring()?;
        if config.peer_tls.is_none() && stored.is_none() {
            return Ok(Self(None));
        }
        let source = Source::load(config.peer_tls.clone(), &env.tasks).await?;
        let keyring = starting_keyring(&dir, stored, &source)?;
        let peer_key = if source.is_external() {
            Bytes::new()
        } else {
            authority::key_digest(&keyring.node_key)?
        };
        let state = State {
            issued: Issued::new(&keyring, seconds(&*env.clock))?,
            keyring: Arc::new(keyring),
        };
        let credentials = state.credentials(&source, &MetaView::default(), false);
        let tls = Arc::new(PeerTls::new(credentials, Arc::clone(&env.clock))?);
        peers.set_tls(Arc::clone(&tls));
        let shared = Arc::new(Shared {
            source,
            peer_key,
            state: Mutex::new(state),
            is_view_current: AtomicBool::new(false),
            meta: OnceLock::new(),
            tls,
            peers: peers.clone(),
            dir: Arc::new(dir),
            clock: Arc::clone(&env.clock),
            tasks: env.tasks.clone(),
        });
        shared.store((*shared.keyring()).clone()).await?;
        env.tasks
            .spawn_service("node TLS", upkeep::refresh(Arc::clone(&shared)));
        Ok(Self(Some(shared)))
    }

    /// Wraps the handler of the internal port, so that it also gives the CA to members.
    pub(super) fn handler(&self, inner: Arc<dyn Handler>) -> Arc<dyn Handler> {
        match self.built_in() {
            Some(shared) => Arc::new(sharing::AuthorityHandler {
                shared: Arc::clone(shared),
                inner,
            }),
            None => inner,
        }
    }

    /// Returns the value of this node's `Member::peer_key`.
    pub(super) fn peer_key(&self) -> Bytes {
        self.0.as_ref().map_or_default(|shared| shared.peer_key.clone())
    }

    /// Fails if the current external certificate names another node.
    pub(super) fn check_named_node(&self, node_id: u64) -> anyhow::Result<()> {
        let Some(certificate) = self.0.as_ref().and_then(|shared| shared.external_certificate()) else {
            return Ok(());
        };
        let named = named_node(&certificate)?.unwrap_or(node_id);
        ensure!(
            named == node_id,
            "the certificate in --peer-cert names node {named}, but this is node {node_id}"
        );
        Ok(())
    }

    /// Records the node's cluster id and node id in the keyring, and stores the keyring. Call this before the identity
    /// is stored. The node that creates a cluster also creates its CA.
    ///
    /// # Errors
    /// The certificate or the token is unfit for this node, or the keyring cannot be written.
    pub(super) async fn adopt(&self, startup: &Startup) -> anyhow::Result<()> {
        let Some(shared) = &self.0 else { return Ok(()) };
        let cluster_id = startup.identity.cluster_id.clone();
        let node_id = startup.identity.node_id;
        let mut keyring = Keyring {
            cluster_id,
            node_id,
            ..shared.source.with_token(&shared.keyring())
        };
        if shared.source.is_external() {
            self.check_named_node(node_id)?;
        } else if startup.authority.is_some() {
            keyring.authority.clone_from(&startup.authority);
        } else if startup.is_new {
            ensure!(
                node_id == FIRST_NODE_ID,
                "cannot join with node TLS: the join response has no CA"
            );
            ensure!(
                !keyring
                    .token
                    .as_ref()
                    .is_some_and(|token| token::is_expiring(&token.id)),
                "the join token is for an existing cluster; a new cluster needs a token from `bristlecone cluster \
                 token generate`"
            );
            keyring.authority = Some(authority::create()?);
        }
        shared.store(keyring).await
    }

    /// Starts to follow the metadata. `seeds` are further addresses at which members may be found.
    pub(super) fn follow(&self, meta: &Meta, seeds: &[String]) {
        let Some(shared) = self.built_in() else { return };
        drop(shared.meta.set(meta.clone()));
        shared
            .tasks
            .spawn(upkeep::follow_view(Arc::clone(shared), meta.clone()));
        shared
            .tasks
            .spawn(upkeep::confirm_view(Arc::clone(shared), meta.clone()));
        shared.tasks.spawn_service(
            "keyring",
            upkeep::maintain_keyring(Arc::clone(shared), meta.clone(), seeds.to_vec()),
        );
    }

    fn built_in(&self) -> Option<&Arc<Shared>> {
        self.0.as_ref().filter(|shared| !shared.source.is_external())
    }
}

impl Shared {
    fn keyring(&self) -> Arc<Keyring> {
        Arc::clone(&self.state.lock().keyring)
    }

    /// Makes `keyring` durable, and then puts it into effect.
    async fn store(&self, keyring: Keyring) -> anyhow::Result<()> {
        let issued = Issued::new(&keyring, self.now())?;
        let keyring = Arc::new(keyring);
        let dir = Arc::clone(&self.dir);
        let written = Arc::clone(&keyring);
        self.tasks.blocking(move || dir.write_keyring(&written)).await?;
        *self.state.lock() = State { keyring, issued };
        self.publish();
        Ok(())
    }

    /// Renews the certificate if it is due, and gives the transport the current credentials.
    fn publish(&self) {
        // Hold the lock throughout, so that older credentials never replace newer ones.
        let mut state = self.state.lock();
        if state.issued.is_due(&state.keyring, self.now()) {
            match Issued::new(&state.keyring, self.now()) {
                Ok(issued) => state.issued = issued,
                Err(error) => tracing::error!("failed to renew this node's certificate; will retry: {error:#}"),
            }
        }
        let is_view_current = self.is_view_current.load(Ordering::Relaxed);
        let view = self.meta.get().map_or_default(Meta::view);
        self.tls.update(state.credentials(&self.source, &view, is_view_current));
    }

    /// Describes the node's certificate if it is an external one.
    fn external_certificate(&self) -> Option<CertificateInfo> {
        let Source::External(credentials) = &self.source else {
            return None;
        };
        CertificateInfo::parse(credentials.current().certificate.cert.first()?).ok()
    }

    fn now(&self) -> i64 {
        seconds(&*self.clock)
    }
}

impl State {
    fn credentials(&self, source: &Source, view: &MetaView, is_view_current: bool) -> Credentials {
        match source {
            Source::BuiltIn(_) => {
                builtin::credentials(&source.with_token(&self.keyring), &self.issued, view, is_view_current)
            }
            Source::External(credentials) => (*credentials.current()).clone(),
        }
    }
}

/// Returns the keyring to start with: the stored one with the configured token, or a new one.
fn starting_keyring(dir: &DataDir, stored: Option<Keyring>, source: &Source) -> anyhow::Result<Keyring> {
    let path = dir.keyring_path();
    let path = path.display();
    let identity = dir.identity()?;
    let mut keyring = match (stored, &identity) {
        (Some(stored), Some(identity)) => {
            ensure!(
                (&stored.cluster_id, stored.node_id) == (&identity.cluster_id, identity.node_id),
                "{path} belongs to node {} of cluster {}, but this is node {} of cluster {}; restore this node's file",
                stored.node_id,
                stored.cluster_id,
                identity.node_id,
                identity.cluster_id
            );
            stored
        }
        (None, Some(identity)) => {
            let cluster_id = identity.cluster_id.clone();
            let node_key = authority::generate_key()?;
            Keyring {
                cluster_id,
                node_id: identity.node_id,
                node_key,
                is_converted: true,
                ..Keyring::default()
            }
        }
        (stored, None) => {
            // A retried join must announce the same key. Any other key is from an earlier node in this directory, which
            // may have been removed as compromised.
            let join_key = dir.join_key().unwrap_or_default();
            let announced = stored.filter(|stored| !join_key.is_empty() && stored.join_key == join_key);
            let node_key = announced.map_or_else(authority::generate_key, |stored| Ok(stored.node_key))?;
            Keyring {
                node_key,
                join_key,
                ..Keyring::default()
            }
        }
    };
    if let Source::BuiltIn(None) = source {
        ensure!(
            identity.is_some() && !keyring.is_external,
            "this directory was used with node TLS, and does not fall back to plaintext; pass {}, or see \"Turning it \
             off\" in docs/operate/node-tls.md before deleting {path}",
            if keyring.is_external {
                "--peer-cert, --peer-key and --peer-ca"
            } else {
                "--join-token or --peer-cert"
            }
        );
    }
    // A member that switches from external certificates to the built-in CA has no CA yet, so it obtains the CA in the
    // same way as a member that switches from plaintext.
    keyring.is_converted |= keyring.is_external && keyring.authority.is_none();
    keyring.is_external = source.is_external();
    Ok(source.with_token(&keyring))
}

/// Returns the time in seconds since the Unix epoch.
fn seconds(clock: &dyn Clock) -> i64 {
    clock.wall() / 1_000_000_000
}
