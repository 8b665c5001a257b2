//! The built-in claim mapper, which accepts admin keys, API keys, JWTs and client certificates. A *claim mapper* turns
//! a call's credentials into *claims*: the caller's name and roles. `Guard` calls it for each call that is authorized
//! or audited.
//!
//! # Contract
//! If a call has an `authorization` header, that header alone decides: a client certificate neither adds roles to a
//! valid token nor makes up for an invalid one. Errors never quote a secret. The files of `--auth-config` and
//! `--admin-key-file` are reloaded when they change, and a failed reload keeps the last good state.

mod admin_keys;
pub mod api_key;
mod certificate;
mod config;
mod fetch;
mod issuer;
mod jwks;
mod jwt;
mod jwt_provider;
mod key_source;
mod key_store;
mod permissions;
mod sso;
mod token_cache;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bristlecone_proto::time::timestamp;
use bristlecone_runtime::{Clock, Tasks};
use futures::future::BoxFuture;
use parking_lot::Mutex;

pub use self::sso::SsoClient;

use bristlecone_base::tls::reload::{Files, Reloadable};
use bristlecone_base::tls::{ClientCertificate, format_time};
use bristlecone_engine::metadata::Meta;

use self::admin_keys::AdminKeys;
use self::certificate::CertificateRule;
use self::config::{Config, SESSION_LIFETIME_DEFAULT};
use self::jwt::JwtVerifier;
use self::key_store::KeyStore;
use super::{AuthError, AuthOptions, ClaimMapper, Claims, Credentials};

/// Longest text from an untrusted source that an error quotes.
const QUOTE_CHARS_MAX: usize = 120;
/// The longest that a call waits for signing keys or API keys to be refreshed. It is below the five seconds that SDKs
/// allow for their first call.
const REFRESH_WAIT_MAX: Duration = Duration::from_secs(4);

/// Maps the credentials that [`AuthOptions`] configures, and the cluster's API keys, to claims.
#[derive(Debug)]
pub struct BuiltinClaimMapper {
    admin_keys: Reloadable<AdminKeys>,
    policy: Reloadable<Policy>,
    api_keys: Arc<KeyStore>,
    clock: Arc<dyn Clock>,
    tasks: Tasks,
}

/// The part of the auth configuration that concerns the web console.
#[derive(Debug, Clone)]
pub struct ConsoleSettings {
    /// How long a session lasts at most.
    pub session_lifetime: Duration,
    /// `None` if no issuer has a console client.
    pub sso: Option<Arc<SsoClient>>,
}

/// The auth configuration that is in effect.
#[derive(Debug)]
struct Policy {
    jwt: Arc<JwtVerifier>,
    certificates: Vec<CertificateRule>,
    key_staleness_max: Duration,
    console: ConsoleSettings,
}

impl Default for ConsoleSettings {
    fn default() -> Self {
        Self {
            session_lifetime: SESSION_LIFETIME_DEFAULT,
            sso: None,
        }
    }
}

impl BuiltinClaimMapper {
    /// Loads the files in `options`, and spawns the tasks that reload them and fetch signing keys. Does not wait for an
    /// identity provider. API keys are unavailable until [`BuiltinClaimMapper::attach`] is called.
    ///
    /// # Errors
    /// A file cannot be read or is invalid. The message names the file, the line and the remedy.
    pub async fn start(options: &AuthOptions, clock: Arc<dyn Clock>, tasks: &Tasks) -> anyhow::Result<Arc<Self>> {
        let admin_keys = match options.admin_key_file.clone() {
            Some(path) => {
                Reloadable::load("admin-keys", vec![path.clone()], tasks, move |files| {
                    AdminKeys::read(files, &path)
                })
                .await?
            }
            None => Reloadable::fixed(AdminKeys::default()),
        };
        let policy = match options.config.clone() {
            Some(path) => Policy::watch(path, tasks).await?,
            None => Reloadable::fixed(Policy::start(Config::default(), None, tasks)),
        };
        Ok(Arc::new(Self {
            admin_keys,
            policy,
            api_keys: Arc::new(KeyStore::new()),
            clock,
            tasks: tasks.clone(),
        }))
    }

    /// Checks an auth configuration and the local files that it names. Blocks the calling thread, but uses no network.
    ///
    /// # Errors
    /// The same as for [`BuiltinClaimMapper::start`].
    pub fn check_config(path: &Path) -> anyhow::Result<()> {
        Config::read(&Files::read([path])?, path).map(drop)
    }

    /// Checks an admin key file. Blocks the calling thread.
    ///
    /// # Errors
    /// The same as for [`BuiltinClaimMapper::start`].
    pub fn check_admin_keys(path: &Path) -> anyhow::Result<()> {
        AdminKeys::read(&Files::read([path])?, path).map(drop)
    }

    /// Starts to accept the cluster's API keys. Call it once, when the node has joined its cluster.
    pub fn attach(&self, meta: Meta) {
        self.tasks
            .spawn_service("API key freshness", Arc::clone(&self.api_keys).attach(meta));
    }

    /// Returns the console's settings that are in effect.
    pub fn console_settings(&self) -> ConsoleSettings {
        self.policy.current().console.clone()
    }

    async fn token_claims(&self, header: &str, credentials: Credentials<'_>) -> Result<Arc<Claims>, AuthError> {
        let token = bearer_token(header)?;
        let digest = api_key::digest(token);
        if let Some(claims) = self.admin_keys.current().claims(&digest) {
            return Ok(claims);
        }
        let policy = self.policy.current();
        let now = self.clock.wall();
        if token.starts_with(api_key::PREFIX) {
            let claims = self
                .api_keys
                .claims(token, &digest, now, policy.key_staleness_max, credentials);
            return claims
                .await
                .map(Arc::new)
                .inspect(|_| self.api_keys.note_use(token, now));
        }
        policy
            .jwt
            .claims(token, &digest, timestamp(now).seconds, credentials.tenant())
            .await
    }

    fn certificate_claims(&self, certificate: &ClientCertificate) -> Result<Arc<Claims>, AuthError> {
        // A connection can outlive its certificate. The error is retryable, because the client may have a new one.
        if timestamp(self.clock.wall()).seconds > certificate.not_after {
            let expired = format_time(certificate.not_after);
            let message = format!("the client certificate expired at {expired}; reconnect with a renewed one");
            return Err(AuthError::Unavailable(message));
        }
        Ok(Arc::new(certificate::claims(
            &self.policy.current().certificates,
            certificate,
        )))
    }
}

impl ClaimMapper for BuiltinClaimMapper {
    fn claims<'a>(&'a self, credentials: Credentials<'a>) -> BoxFuture<'a, Result<Option<Arc<Claims>>, AuthError>> {
        Box::pin(async move {
            match (credentials.authorization, credentials.certificate) {
                (Some(header), _) => self.token_claims(header, credentials).await.map(Some),
                (None, Some(certificate)) => self.certificate_claims(certificate).map(Some),
                (None, None) => Ok(None),
            }
        })
    }
}

impl Policy {
    async fn watch(path: PathBuf, tasks: &Tasks) -> anyhow::Result<Reloadable<Self>> {
        let paths = vec![path.clone()];
        let spawner = tasks.clone();
        let latest = Mutex::new(Weak::new());
        let build = move |files: &Files| {
            let config = Config::read(files, &path)?;
            let mut latest = latest.lock();
            let policy = Self::start(config, latest.upgrade().as_deref(), &spawner);
            *latest = Arc::downgrade(&policy.jwt);
            Ok(policy)
        };
        Reloadable::load("auth-config", paths, tasks, build).await
    }

    fn start(config: Config, previous: Option<&JwtVerifier>, tasks: &Tasks) -> Self {
        let Config {
            issuers,
            certificates,
            key_staleness_max,
            session_lifetime,
            sso,
        } = config;
        let console = ConsoleSettings {
            session_lifetime,
            sso: sso.map(|sso| Arc::new(SsoClient::new(sso, tasks))),
        };
        Self {
            jwt: Arc::new(JwtVerifier::start(issuers, previous, tasks)),
            certificates,
            key_staleness_max,
            console,
        }
    }
}

fn bearer_token(header: &str) -> Result<&str, AuthError> {
    let token = header
        .split_once(' ')
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
    let token = token.map(|(_, token)| token.trim()).filter(|token| !token.is_empty());
    token.ok_or_else(|| invalid("the authorization header must be `Bearer` followed by a JWT or a key"))
}

fn invalid(message: impl Into<String>) -> AuthError {
    AuthError::Invalid(message.into())
}

/// Truncates text from an untrusted source, so that an error can quote it.
fn shorten(text: &str) -> String {
    text.chars().take(QUOTE_CHARS_MAX).collect()
}
