//! `/console/session`: signing in and out, and telling the console's script who its user is. A *session* is the user's
//! own credential in an encrypted cookie, whose name within its jar is empty. `service.rs` calls this module for every
//! request that needs the credential.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::memory::CallMemory;
use bristlecone_base::tls::unix_now;
use bristlecone_proto::reply::{code, invalid_argument, plain};
use cookie::SameSite;
use http::header::{AUTHORIZATION, ORIGIN};
use http::request::Parts;
use http::{HeaderValue, StatusCode};
use serde::Deserialize;
use serde_json::json;

use super::Response;
use super::cookies::{CONTENT_BYTES_MAX, Cookies, Jar};
use super::sign_in_limit::SignInLimit;
use super::site::Site;
use crate::auth::{AuthError, BuiltinClaimMapper, Claims, ConsoleSettings, Credentials, Origin, Refusal};
use crate::connection::Sender;
use crate::frontend::rpcs::routes::{Route, SIGN_IN};
use crate::frontend::{Frontend, Result};
use crate::http::{Transfer, response};

const BODY_BYTES_MAX: usize = 2 * CONTENT_BYTES_MAX;
const BEARER: &str = "Bearer ";
/// `google.rpc.Code.UNAUTHENTICATED`. The API itself never uses it, because Temporal does not.
pub(super) const UNAUTHENTICATED: i32 = tonic::Code::Unauthenticated as i32;

/// Issues and reads the sessions of one node's console.
pub(super) struct Sessions {
    frontend: Frontend,
    site: Arc<Site>,
    /// `None` if authorization is off, or an application has replaced the claim mapper.
    mapper: Option<Arc<BuiltinClaimMapper>>,
    jar: Jar,
    limit: SignInLimit,
    has_tls: bool,
}

/// A credential that the node accepts.
pub(super) struct Verified {
    credential: String,
    claims: Option<Arc<Claims>>,
}

#[derive(Deserialize)]
struct SignInRequest {
    credential: String,
}

impl Sessions {
    pub fn new(frontend: Frontend, site: Arc<Site>, mapper: Option<Arc<BuiltinClaimMapper>>, has_tls: bool) -> Self {
        // The cookie can be strict. A link from another site still works, because a page needs no session until its
        // script makes a call.
        let jar = Jar::new(
            frontend.tokens(),
            "session",
            site.options.base().to_owned(),
            SameSite::Strict,
        );
        Self {
            frontend,
            site,
            mapper,
            jar,
            limit: SignInLimit::new(),
            has_tls,
        }
    }

    /// Returns the console's part of the auth configuration that is in effect.
    pub fn settings(&self) -> ConsoleSettings {
        self.mapper.as_ref().map_or_default(|mapper| mapper.console_settings())
    }

    /// Gives a request its session's credential as an `Authorization` header, unless it has a bearer token of its own.
    /// An `Authorization` header with another scheme is replaced, because it is meant for a proxy in front of the
    /// console.
    pub fn attach(&self, head: &mut Parts) {
        if has_bearer_token(head) {
            return;
        }
        // The session's cookie has the empty name, to which the jar adds its prefix.
        let credential = self.cookies(head, false).get("", unix_now(), self.lifetime());
        if let Some(mut header) = credential.and_then(|text| HeaderValue::try_from(format!("{BEARER}{text}")).ok()) {
            header.set_sensitive(true);
            head.headers.insert(AUTHORIZATION, header);
        }
    }

    /// Returns the claims of a request's credentials, without recording anything.
    pub async fn identify(&self, head: &Parts) -> std::result::Result<Option<Arc<Claims>>, AuthError> {
        self.frontend.guard().claims(status_origin(head).credentials).await
    }

    /// Checks that a request comes from a user, and applies the admission rules that the RPC table has for `route`.
    ///
    /// # Errors
    /// - `UNAUTHENTICATED`: authorization is on, and the request has no valid credential.
    /// - Any error of [`Frontend::admit_route`].
    pub async fn admit_user(&self, route: &Route, head: &mut Parts) -> Result<CallMemory> {
        if !self.frontend.guard().is_enforcing() || matches!(self.admit(head).await, Ok(Some(_))) {
            return self.frontend.admit_route(route, status_origin(head)).await;
        }
        Err(plain(
            UNAUTHENTICATED,
            "you are not signed in, or your session has expired",
        ))
    }

    /// Serves `GET`. It succeeds even without a session, so that the script can offer to sign in.
    pub async fn describe(&self, head: &mut Parts) -> Response {
        let error = match self.admit(head).await {
            Ok(claims) => return self.description(claims.as_deref(), "", self.codec_token(head, claims.as_deref())),
            Err(error) => error,
        };
        // A header that is meant for a proxy must not make the script report that a session has ended.
        let is_for_proxy = head.headers.contains_key(AUTHORIZATION) && !has_bearer_token(head);
        let reason = if is_for_proxy { String::new() } else { error.to_string() };
        self.description(None, &reason, None)
    }

    /// Serves `POST`.
    ///
    /// # Errors
    /// The body is malformed, authorization is off, or [`Self::verify`] fails.
    pub async fn sign_in(&self, head: &Parts, transfer: &mut Transfer) -> Result<Response> {
        if !self.frontend.guard().is_enforcing() {
            return Err(plain(
                code::FAILED_PRECONDITION,
                "authorization is off, so the console needs no sign-in",
            ));
        }
        let body = transfer.read_json(BODY_BYTES_MAX, Sender::Guest).await?;
        // The parser's own message could quote the credential.
        let SignInRequest { credential } = serde_json::from_slice(&body)
            .map_err(|_| invalid_argument(r#"the body must be {"credential": "an API key, admin key or JWT"}"#))?;
        let credential = without_scheme(credential.trim())
            .unwrap_or(&credential)
            .trim()
            .to_owned();
        let verified = self
            .verify(head, "credential", std::future::ready(Ok(credential)))
            .await?;
        let mut response = self.description(verified.claims.as_deref(), "", None);
        self.begin(head, &verified, false, &mut response);
        Ok(response)
    }

    /// Serves `DELETE`.
    pub fn sign_out(&self, head: &Parts) -> Response {
        let mut response = self.description(None, "", None);
        // The empty prefix matches all of the jar's cookies.
        self.cookies(head, false).remove("", response.headers_mut());
        response
    }

    /// Obtains a credential and checks it, within the limit on failed sign-ins. Counts the attempt under `method`, and
    /// records it in the audit log.
    ///
    /// # Errors
    /// - `UNAUTHENTICATED`: there is no valid credential.
    /// - `RESOURCE_EXHAUSTED`: too many attempts from this address have failed.
    /// - `UNAVAILABLE`: the credential cannot be obtained or checked now.
    pub async fn verify(
        &self,
        head: &Parts,
        method: &'static str,
        credential: impl Future<Output = std::result::Result<String, AuthError>>,
    ) -> Result<Verified> {
        let origin = status_origin(head);
        let count = |outcome: &'static str| {
            metrics::counter!("console_sign_ins", "method" => method, "outcome" => outcome).increment(1);
        };
        let Some(limiter) = self.limit.take(origin.remote.map(|remote| remote.ip())) else {
            count("rate_limited");
            let message = "too many sign-ins from this address have failed; wait a few seconds";
            return Err(plain(code::RESOURCE_EXHAUSTED, message));
        };
        match self.check(origin, credential.await).await {
            Ok(verified) => {
                limiter.refund();
                count("ok");
                Ok(verified)
            }
            Err(Refusal::Unavailable(reason)) => {
                limiter.refund();
                count("unavailable");
                Err(plain(code::UNAVAILABLE, reason))
            }
            Err(Refusal::Unauthenticated(reason) | Refusal::Forbidden(reason)) => {
                count("denied");
                Err(plain(UNAUTHENTICATED, reason))
            }
        }
    }

    /// Makes `response` begin a session. `is_secure` is set if the browser is known to use HTTPS.
    pub fn begin(&self, head: &Parts, verified: &Verified, is_secure: bool, response: &mut Response) {
        let cookies = self.cookies(head, is_secure);
        cookies.set(
            "",
            &verified.credential,
            unix_now(),
            self.lifetime(),
            response.headers_mut(),
        );
    }

    /// Attaches the session to a request, and returns its claims.
    async fn admit(&self, head: &mut Parts) -> std::result::Result<Option<Arc<Claims>>, AuthError> {
        let has_own_token = has_bearer_token(head);
        self.attach(head);
        let claims = self.identify(head).await;
        // Record an invalid bearer token as a failed sign-in. Otherwise keys could be guessed here without leaving a
        // record. A credential from a session's cookie is not a guess, so it is not recorded.
        if has_own_token && let Err(AuthError::Invalid(reason)) = &claims {
            self.frontend
                .guard()
                .reject(SIGN_IN.method, status_origin(head).remote, reason);
        }
        claims
    }

    /// Returns the token that the script may send to the codec server. It is never a key, which the codec server could
    /// not verify, and which does not expire soon.
    fn codec_token<'a>(&self, head: &'a Parts, claims: Option<&Claims>) -> Option<&'a str> {
        let is_allowed = self.site.options.codec_auth().token && claims?.method == "jwt";
        if !is_allowed {
            return None;
        }
        without_scheme(head.headers.get(AUTHORIZATION)?.to_str().ok()?)
    }

    async fn check(
        &self,
        origin: Origin<'_>,
        credential: std::result::Result<String, AuthError>,
    ) -> std::result::Result<Verified, Refusal> {
        let guard = self.frontend.guard();
        let credential = match credential.and_then(storable) {
            Ok(credential) => credential,
            Err(AuthError::Invalid(reason)) => return Err(guard.reject(SIGN_IN.method, origin.remote, &reason)),
            Err(AuthError::Unavailable(reason)) => return Err(Refusal::Unavailable(reason)),
        };
        let header = format!("{BEARER}{credential}");
        let credentials = Credentials {
            authorization: Some(&header),
            ..origin.credentials
        };
        let caller = guard
            .authenticate(SIGN_IN.method, Origin { credentials, ..origin })
            .await?;
        if let Some(caller) = &caller {
            caller.record_sign_in();
        }
        Ok(Verified {
            credential,
            claims: caller.and_then(|caller| caller.claims().cloned()),
        })
    }

    /// Returns the JSON that describes the user and the node to the script. `reason` says why the request's credential
    /// was not accepted, if it had one.
    fn description(&self, claims: Option<&Claims>, reason: &str, codec_token: Option<&str>) -> Response {
        let node = self.frontend.node();
        let is_admitted = claims.is_some() || !self.frontend.guard().is_enforcing();
        let unready_reason = if is_admitted {
            self.frontend.health().unready_reason()
        } else {
            None
        };

        let body = json!({
            "authRequired": self.frontend.guard().is_enforcing(),
            "signedIn": claims.is_some(),
            "subject": claims.map_or("", |claims| claims.subject.as_str()),
            "method": claims.map_or("", |claims| claims.method),
            "permissions": claims.map_or_default(Claims::permissions),
            "reason": reason,
            "sso": self.settings().sso.is_some(),
            "codecEndpoint": self.site.options.codec_endpoint().unwrap_or_default(),
            "codecAuth": self.site.options.codec_auth(),
            "codecToken": codec_token,
            "version": node.version,
            "held": self.frontend.meta().is_held(),
            "unreadyReason": unready_reason,
            // A string, like the node ids in the API's JSON.
            "nodeId": node.node_id.to_string(),
        });
        response::of(StatusCode::OK, "application/json", body.to_string().into())
    }

    fn cookies(&self, head: &Parts, is_secure: bool) -> Cookies<'_> {
        // Behind a proxy that terminates TLS, only the origin shows that the browser uses HTTPS.
        let is_https = head
            .headers
            .get(ORIGIN)
            .is_some_and(|origin| origin.as_bytes().starts_with(b"https://"));
        self.jar.open(&head.headers, is_secure || is_https || self.has_tls)
    }

    fn lifetime(&self) -> Duration {
        self.settings().session_lifetime
    }
}

/// Returns the address and credentials of a request, marked so that an API key is accepted even if the node has no
/// quorum.
fn status_origin(head: &Parts) -> Origin<'_> {
    let origin = Origin::of(&head.headers, &head.extensions);
    Origin {
        credentials: Credentials {
            allows_stale_key: true,
            ..origin.credentials
        },
        ..origin
    }
}

fn has_bearer_token(head: &Parts) -> bool {
    head.headers
        .get(AUTHORIZATION)
        .and_then(|header| without_scheme(header.to_str().ok()?))
        .is_some()
}

/// Returns the token of a header with the bearer scheme.
fn without_scheme(header: &str) -> Option<&str> {
    header
        .split_at_checked(BEARER.len())
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case(BEARER))
        .map(|parts| parts.1)
}

/// Checks that a credential fits into a cookie and into a header.
fn storable(credential: String) -> std::result::Result<String, AuthError> {
    if credential.len() > CONTENT_BYTES_MAX {
        Err(AuthError::Invalid(format!(
            "the credential is longer than the {CONTENT_BYTES_MAX} bytes that a session holds"
        )))
    } else if credential.is_empty() || !credential.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
        Err(AuthError::Invalid(
            "the credential is empty, or has a character that no key or token has".to_owned(),
        ))
    } else {
        Ok(credential)
    }
}
