//! Verifies JWTs from the configured issuers, for the built-in claim mapper.
//!
//! # Contract
//! A verified token is cached until it expires or its issuer removes a key. A new configuration gets a new cache.
//! Signature checks run on a few blocking threads behind a bounded queue, so forged tokens delay neither Raft nor
//! callers whose tokens are cached. Client addresses take turns in that queue. Keys come only from the configuration,
//! never from a token's `jwk`, `jku` or `x5u`.

use std::sync::Arc;

use bristlecone_base::fair_queue::FairQueue;
use bristlecone_base::memory::Tenant;
use bristlecone_runtime::Tasks;
use jsonwebtoken::Header;
use serde_json::Value;

use super::api_key::Digest;
use super::config::IssuerConfig;
use super::issuer::Issuer;
use super::token_cache::{TokenCache, Verified};
use super::{invalid, jwt_provider, shorten};
use crate::auth::{AuthError, Claims};

const TOKEN_BYTES_MAX: usize = 32 << 10;
/// Maximum number of calls that wait for a signature check. Checking them all takes about a second.
const WAITING_MAX: usize = 2_048;
/// Signature checks may use one core in this many, and at least one.
const CORES_PER_CHECK: usize = 4;

/// The issuers of one configuration, and the tokens that they have verified.
#[derive(Debug)]
pub(super) struct JwtVerifier {
    issuers: Vec<Arc<Issuer>>,
    cache: TokenCache,
    threads: FairQueue,
    tasks: Tasks,
}

impl JwtVerifier {
    /// Starts to fetch the issuers' keys in the background. `previous` is the verifier that this one replaces.
    pub fn start(configs: Vec<IssuerConfig>, previous: Option<&Self>, tasks: &Tasks) -> Self {
        if !configs.is_empty() {
            jwt_provider::install();
        }
        let start = |config: IssuerConfig| {
            let known = previous.and_then(|previous| previous.issuer(&config.issuer));
            Arc::new(Issuer::start(config, known.map(|(_, issuer)| &**issuer), tasks))
        };
        let threads = std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(CORES_PER_CHECK));
        Self {
            issuers: configs.into_iter().map(start).collect(),
            cache: TokenCache::default(),
            threads: FairQueue::new("token_checks", threads).with_waiting_max(WAITING_MAX),
            tasks: tasks.clone(),
        }
    }

    /// Returns the claims of the token with this text and digest. `now` is in Unix seconds.
    pub async fn claims(
        &self,
        token: &str,
        digest: &Digest,
        now: i64,
        tenant: Tenant,
    ) -> Result<Arc<Claims>, AuthError> {
        match self.cached(digest, now) {
            Some(claims) => Ok(claims),
            // Boxed, because it is rare and would otherwise enlarge the future of every call.
            None => Box::pin(self.verify(token, digest, now, tenant)).await,
        }
    }

    fn cached(&self, digest: &Digest, now: i64) -> Option<Arc<Claims>> {
        let found = self.cache.get(digest)?;
        let has_same_keys = self.issuers.get(found.issuer)?.key_generation() == found.key_generation;
        (has_same_keys && now < found.valid_until).then_some(found.claims)
    }

    async fn verify(&self, token: &str, digest: &Digest, now: i64, tenant: Tenant) -> Result<Arc<Claims>, AuthError> {
        // The payload is dropped before any wait, because a parsed payload can be far larger than its text.
        let (position, issuer, valid_until) = {
            let payload = unverified_payload(token)?;
            let (position, issuer) = self.issuer_of(&payload)?;
            (position, issuer, issuer.valid_until(&payload, now)?)
        };
        let header = unverified_header(token)?;
        let key_generation = issuer.key_generation();
        let keys = issuer.keys_for(&header, tenant).await?;
        let overloaded =
            |_| AuthError::Unavailable("too many new tokens are waiting to be verified; retry".to_string());
        let permit = self.threads.acquire(tenant).await.map_err(overloaded)?;
        // A worker's pollers all present a new token at the same moment, so another call may have verified this token
        // while this call waited.
        if let Some(claims) = self.cached(digest, now) {
            return Ok(claims);
        }
        let issuer = Arc::clone(issuer);
        let token = token.to_string();
        let check = move || {
            // Held by the thread, so that cancelling the call does not admit another check early.
            let _permit = permit;
            metrics::counter!("auth_jwt_signature_checks").increment(1);
            issuer.validate(&token, &header, &keys)?;
            issuer.claims(&unverified_payload(&token)?)
        };
        let claims = Arc::new(self.tasks.without_disk(check).await?);
        let verified = Verified {
            claims: Arc::clone(&claims),
            valid_until,
            issuer: position,
            key_generation,
        };
        self.cache.insert(*digest, verified);
        Ok(claims)
    }

    fn issuer_of(&self, payload: &Value) -> Result<(usize, &Arc<Issuer>), AuthError> {
        let name = payload.get("iss").and_then(Value::as_str);
        let name = name.ok_or_else(|| invalid("the token has no `iss` claim that is a string"))?;
        self.issuer(name).ok_or_else(|| {
            let remedy = "it must equal the `issuer` of a [[jwt]] entry, including any trailing slash";
            invalid(format!(
                "the token's `iss` claim {:?} is not trusted; {remedy}",
                shorten(name)
            ))
        })
    }

    fn issuer(&self, name: &str) -> Option<(usize, &Arc<Issuer>)> {
        self.issuers
            .iter()
            .enumerate()
            .find(|(_, issuer)| issuer.name() == name)
    }
}

fn unverified_payload(token: &str) -> Result<Value, AuthError> {
    if token.len() > TOKEN_BYTES_MAX {
        return Err(invalid(format!("the token is longer than {TOKEN_BYTES_MAX} bytes")));
    }
    let payload = jsonwebtoken::dangerous::insecure_decode_claims(token);
    payload.map_err(|_| invalid("the token is not a JWT, an API key or one of this node's admin keys"))
}

/// Returns the two fields of the header that select a key.
fn unverified_header(token: &str) -> Result<Header, AuthError> {
    let header = jsonwebtoken::decode_header(token)
        .map_err(|_| invalid("the token's header is malformed, or its `alg` is not supported"))?;
    Ok(Header {
        kid: header.kid,
        ..Header::new(header.alg)
    })
}
