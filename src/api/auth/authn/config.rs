//! Reads and validates the file that `--auth-config` names. `docs/examples/auth.toml` shows its syntax.
//! `BuiltinClaimMapper` reads the file at startup, and again whenever it changes.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use bristlecone_base::tls::reload::Files;
use bristlecone_proto::time::{Units, parse_duration};
use jsonwebtoken::{Algorithm, AlgorithmFamily};
use regex::Regex;
use serde::Deserialize;
use toml::Spanned;

use super::certificate::CertificateRule;
use super::fetch::{Address, KeyLocation};
use super::permissions::assignable_role;
use super::sso::{SsoConfig, SsoEntry};
use crate::auth::Roles;

pub(super) const SESSION_LIFETIME_DEFAULT: Duration = Duration::from_secs(12 * 3_600);
const ISSUERS_MAX: usize = 32;
const JWKS_URIS_MAX: usize = 8;
/// Every call with a certificate is compared with every entry.
const CERTIFICATES_MAX: usize = 1_000;
/// The algorithms that Temporal accepts.
const ALGORITHMS_DEFAULT: [Algorithm; 2] = [Algorithm::RS256, Algorithm::ES256];
const STALENESS_DEFAULT: Duration = Duration::from_secs(60);
const REFRESH_INTERVAL_DEFAULT: Duration = Duration::from_secs(300);
const CLOCK_LEEWAY_DEFAULT: Duration = Duration::from_secs(60);

/// The validated content of the file.
#[derive(Debug)]
pub(super) struct Config {
    pub issuers: Vec<IssuerConfig>,
    pub certificates: Vec<CertificateRule>,
    /// How long a node that is cut off from the meta group keeps accepting API keys.
    pub key_staleness_max: Duration,
    /// How long a session of the console lasts at most.
    pub session_lifetime: Duration,
    /// The console's client at one of the issuers.
    pub sso: Option<SsoConfig>,
}

/// One `[[jwt]]` entry.
#[derive(Debug)]
pub(super) struct IssuerConfig {
    pub issuer: String,
    pub audiences: Vec<String>,
    pub algorithms: Vec<Algorithm>,
    pub locations: Vec<KeyLocation>,
    pub refresh_interval: Duration,
    pub clock_leeway: Duration,
    /// A claim name, or a JSON pointer if it starts with a slash.
    pub permissions_claim: String,
    /// Has the groups `namespace` and `role`.
    pub permissions_regex: Option<Regex>,
    /// The most that a token can grant, by namespace. `*` stands for each namespace, but not for the cluster.
    pub permissions_max: Option<Vec<(String, Roles)>>,
    /// Tokens that expire later than this are rejected.
    pub lifetime_max: Option<Duration>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct File {
    #[serde(default)]
    jwt: Vec<Spanned<JwtEntry>>,
    #[serde(default)]
    certificate: Vec<Spanned<CertificateRule>>,
    #[serde(default)]
    api_keys: ApiKeysEntry,
    #[serde(default)]
    console: ConsoleEntry,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct ConsoleEntry {
    session_lifetime: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct ApiKeysEntry {
    max_staleness: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct JwtEntry {
    issuer: String,
    audience: Audience,
    jwks_uris: Option<Vec<String>>,
    algorithms: Option<Vec<String>>,
    permissions_claim: Option<String>,
    permissions_regex: Option<String>,
    max_permissions: Option<Vec<String>>,
    max_token_lifetime: Option<String>,
    refresh_interval: Option<String>,
    clock_leeway: Option<String>,
    ca_file: Option<PathBuf>,
    #[serde(default)]
    allow_http: bool,
    console: Option<SsoEntry>,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "audience must be a string or a list of strings")]
enum Audience {
    One(String),
    Several(Vec<String>),
}

impl Default for Config {
    fn default() -> Self {
        Self {
            issuers: Vec::new(),
            certificates: Vec::new(),
            key_staleness_max: STALENESS_DEFAULT,
            session_lifetime: SESSION_LIFETIME_DEFAULT,
            sso: None,
        }
    }
}

impl Config {
    /// Parses the file, and checks the local files that it names. Blocks the calling thread, but uses no network.
    pub fn read(files: &Files, path: &Path) -> anyhow::Result<Self> {
        let config = Self::parse(files.text(path), path.parent().unwrap_or(path));
        config.with_context(|| format!("auth configuration {}", path.display()))
    }

    fn parse(text: &str, dir: &Path) -> anyhow::Result<Self> {
        let line_at = |offset: usize| text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1;
        // The error's own text would quote the line, which is a secret if the operator has mixed up two files.
        let file: File = toml::from_str(text).map_err(|error| {
            anyhow!(
                "line {}: {}",
                line_at(error.span().unwrap_or_default().start),
                error.message().trim()
            )
        })?;
        ensure!(
            file.jwt.len() <= ISSUERS_MAX,
            "there are more than {ISSUERS_MAX} [[jwt]] entries"
        );
        ensure!(
            file.certificate.len() <= CERTIFICATES_MAX,
            "there are more than {CERTIFICATES_MAX} [[certificate]] entries"
        );
        let staleness = duration("max-staleness", file.api_keys.max_staleness.as_deref(), 1..=86_400)?;
        let lifetime = duration(
            "session-lifetime",
            file.console.session_lifetime.as_deref(),
            1..=30 * 86_400,
        )?;
        let mut config = Self {
            key_staleness_max: staleness.unwrap_or(STALENESS_DEFAULT),
            session_lifetime: lifetime.unwrap_or(SESSION_LIFETIME_DEFAULT),
            ..Self::default()
        };
        for entry in file.jwt {
            let place = format!("line {}: [[jwt]]", line_at(entry.span().start));
            let mut entry = entry.into_inner();
            if let Some(console) = entry.console.take() {
                ensure!(config.sso.is_none(), "{place}: only one issuer can have [jwt.console]");
                config.sso = Some(
                    entry
                        .sso(console, dir)
                        .context("[jwt.console]")
                        .context(place.clone())?,
                );
            }
            let entry = entry.validate(dir).context(place.clone())?;
            let is_new = config.issuers.iter().all(|known| known.issuer != entry.issuer);
            ensure!(
                is_new,
                "{place}: the issuer appears twice; one entry can list several audiences"
            );
            config.issuers.push(entry);
        }
        for rule in file.certificate {
            let checked = rule.get_ref().validate();
            checked.with_context(|| format!("line {}: [[certificate]]", line_at(rule.span().start)))?;
            config.certificates.push(rule.into_inner());
        }
        Ok(config)
    }
}

impl JwtEntry {
    fn validate(self, dir: &Path) -> anyhow::Result<IssuerConfig> {
        ensure!(
            !self.issuer.is_empty(),
            "issuer is empty; set it to the `iss` claim of the tokens"
        );
        let locations = self.locations(dir)?;
        let audiences = match self.audience {
            Audience::One(audience) => vec![audience],
            Audience::Several(audiences) => audiences,
        };
        ensure!(
            !audiences.is_empty() && audiences.iter().all(|audience| !audience.is_empty()),
            "audience is empty; set it to the `aud` claim of the tokens"
        );
        let refresh_interval = duration("refresh-interval", self.refresh_interval.as_deref(), 1..=86_400)?;
        let clock_leeway = duration("clock-leeway", self.clock_leeway.as_deref(), 0..=600)?;
        Ok(IssuerConfig {
            issuer: self.issuer,
            audiences,
            algorithms: self
                .algorithms
                .as_deref()
                .map_or(Ok(ALGORITHMS_DEFAULT.to_vec()), algorithms)?,
            locations,
            refresh_interval: refresh_interval.unwrap_or(REFRESH_INTERVAL_DEFAULT),
            clock_leeway: clock_leeway.unwrap_or(CLOCK_LEEWAY_DEFAULT),
            permissions_claim: self.permissions_claim.unwrap_or_else(|| "permissions".to_string()),
            permissions_regex: self.permissions_regex.as_deref().map(permissions_regex).transpose()?,
            permissions_max: self
                .max_permissions
                .map(|all| all.iter().map(|permission| cap(permission)).collect())
                .transpose()?,
            lifetime_max: duration(
                "max-token-lifetime",
                self.max_token_lifetime.as_deref(),
                1..=3_650 * 86_400,
            )?,
        })
    }

    fn locations(&self, dir: &Path) -> anyhow::Result<Vec<KeyLocation>> {
        let addresses = match &self.jwks_uris {
            None => vec![Address::discovery(&self.issuer).context("issuer, used for discovery without jwks-uris")?],
            Some(uris) => {
                ensure!(
                    (1..=JWKS_URIS_MAX).contains(&uris.len()),
                    "jwks-uris must have 1 to {JWKS_URIS_MAX} entries; leave it out to use discovery"
                );
                uris.iter()
                    .map(|uri| Address::key_set(uri))
                    .collect::<anyhow::Result<_>>()
                    .context("jwks-uris")?
            }
        };
        addresses
            .into_iter()
            .map(|address| self.location(address, dir))
            .collect()
    }

    fn sso(&self, console: SsoEntry, dir: &Path) -> anyhow::Result<SsoConfig> {
        let discovery = Address::discovery(&self.issuer).context("issuer, used for discovery")?;
        console.validate(dir, self.location(discovery, dir)?)
    }

    fn location(&self, address: Address, dir: &Path) -> anyhow::Result<KeyLocation> {
        KeyLocation::new(
            address,
            self.ca_file.as_ref().map(|path| dir.join(path)),
            self.allow_http,
        )
    }
}

fn algorithms(names: &[String]) -> anyhow::Result<Vec<Algorithm>> {
    const SUPPORTED: &str = "RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384 or EdDSA";
    ensure!(!names.is_empty(), "algorithms is empty; use {SUPPORTED}");
    let parse = |name: &String| match name.parse::<Algorithm>() {
        Ok(algorithm) if algorithm.family() != AlgorithmFamily::Hmac => Ok(algorithm),
        _ => bail!("algorithms: {name:?} is not a supported asymmetric algorithm; use {SUPPORTED}"),
    };
    names.iter().map(parse).collect()
}

fn cap(permission: &str) -> anyhow::Result<(String, Roles)> {
    let parts = permission
        .split_once(':')
        .filter(|(namespace, _)| !namespace.is_empty());
    let (namespace, role) = parts.with_context(|| format!("max-permissions: {permission:?} is not NAMESPACE:ROLE"))?;
    Ok((
        namespace.to_owned(),
        assignable_role(role).map_err(|reason| anyhow!("max-permissions: {reason}"))?,
    ))
}

fn permissions_regex(pattern: &str) -> anyhow::Result<Regex> {
    let regex = Regex::new(pattern).context("permissions-regex")?;
    let has_group = |name| regex.capture_names().any(|group| group == Some(name));
    ensure!(
        has_group("namespace") && has_group("role"),
        "permissions-regex must have the groups (?P<namespace>...) and (?P<role>...)"
    );
    Ok(regex)
}

fn duration(key: &str, text: Option<&str>, seconds: RangeInclusive<u64>) -> anyhow::Result<Option<Duration>> {
    let Some(text) = text else { return Ok(None) };
    let nanos = parse_duration(text, Units::GoAndDays).and_then(|nanos| u64::try_from(nanos).ok());
    let parsed = nanos
        .map(Duration::from_nanos)
        .filter(|parsed| seconds.contains(&parsed.as_secs()));
    ensure!(
        parsed.is_some(),
        "{key}: {text:?} is not a duration from {}s to {}s",
        seconds.start(),
        seconds.end()
    );
    Ok(parsed)
}

#[cfg(test)]
mod tests {
    use super::*;

    const JWT: &str = "[[jwt]]\nissuer = 'https://a.example'\naudience = 'b'\n";

    #[test]
    fn the_example_is_valid() {
        let config = Config::parse(include_str!("../../../../docs/examples/auth.toml"), Path::new("")).expect("valid");
        assert_eq!((config.issuers.len(), config.certificates.len()), (2, 2));
    }

    /// `docs/reference/stability.md` promises these keys, so removing one needs an upgrade step in the changelog.
    #[test]
    fn every_stable_key_is_accepted() {
        let text = "
            api-keys = { max-staleness = '1m' }
            console = { session-lifetime = '1h' }

            [[certificate]]
            subject = 'CN=a'
            common-name = 'a'
            dns-name = 'a'
            uri = 'spiffe://a'
            permissions = ['default:read']

            [[jwt]]
            issuer = 'https://a'
            audience = ['a', 'b']
            jwks-uris = ['https://a/keys']
            algorithms = ['RS256']
            permissions-claim = 'roles'
            permissions-regex = 'a'
            max-permissions = ['default:read']
            max-token-lifetime = '1h'
            refresh-interval = '1h'
            clock-leeway = '1m'
            ca-file = 'ca.crt'
            allow-http = false

            [jwt.console]
            client-id = 'a'
            client-secret-file = 'secret'
            redirect-uri = 'https://a/back'
            scopes = ['openid']
            token = 'access'
            parameters = { audience = 'a' }
        ";
        toml::from_str::<File>(text).expect("all keys are known");
    }

    #[test]
    fn errors_name_the_line_and_the_remedy() {
        let jwt = |rest: &str| format!("{JWT}{rest}");
        let console = |rest: &str| {
            jwt(&format!(
                "[jwt.console]\nclient-id = 'c'\nredirect-uri = 'https://c/console/sso/callback'\n{rest}"
            ))
        };
        let certificate = |rest: &str| format!("\n[[certificate]]\n{rest}");
        for (text, expected) in [
            (
                "[[jwt]]\nissuer = 'https://a.example'".to_string(),
                "missing field `audience`",
            ),
            ("[[jwt]]\naudience = 'b'".to_string(), "missing field `issuer`"),
            (JWT.replace("'b'", "[]"), "audience is empty"),
            (JWT.replace("https://a.example", "a"), "used for discovery"),
            (JWT.replace("https", "http"), "allow-http"),
            (jwt(JWT), "line 4: [[jwt]]: the issuer appears twice"),
            (jwt("audiences = 'c'"), "line 4: unknown field `audiences`"),
            (jwt("algorithms = ['HS256']"), "not a supported asymmetric algorithm"),
            (jwt("algorithms = ['none']"), "not a supported asymmetric algorithm"),
            (jwt("jwks-uris = []"), "leave it out to use discovery"),
            (jwt("jwks-uris = ['ftp://a.example']"), "must start with https://"),
            (jwt("jwks-uris = ['https://me:pw@a.example']"), "user name or password"),
            (jwt("jwks-uris = ['file:///no/such/keys']"), "/no/such/keys"),
            (jwt("ca-file = '/no/such/ca'"), "/no/such/ca"),
            (jwt("permissions-regex = '(?P<role>.*)'"), "must have the groups"),
            (jwt("clock-leeway = '1h'"), "from 0s to 600s"),
            (jwt("refresh-interval = '300'"), "refresh-interval"),
            (
                console("").replace("/console/sso", ""),
                "followed by /console/sso/callback",
            ),
            (console("client-secret-file = '/no/such/secret'"), "/no/such/secret"),
            (console("parameters = { state = 'a' }"), "must not have state"),
            (
                console(&console("").replace("a.example", "b.example")),
                "only one issuer",
            ),
            ("[console]\nsession-lifetime = '31d'".to_string(), "session-lifetime"),
            (
                certificate("permissions = ['a:read']"),
                "line 2: [[certificate]]: set at least one of",
            ),
            (
                certificate("common-name = ''\npermissions = ['a:read']"),
                "leave none of them empty",
            ),
            (
                certificate("uri = 'u'\npermissions = ['*:read']"),
                "use temporal-system:ROLE",
            ),
            (
                certificate("uri = 'u'\npermissions = ['a:worker']"),
                "give workers the tasks role",
            ),
        ] {
            let error = format!("{:#}", Config::parse(&text, Path::new("")).expect_err(&text));
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
