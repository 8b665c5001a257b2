//! Uses every stable item of the library as an application would, so that a breaking change fails to compile.
//!
//! Nothing here runs. Change or remove a use only as "A stable name" in `docs/internals/extending.md` describes.

#![allow(dead_code, reason = "these functions only have to compile")]

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use crate::auth::{
    Access, AuthError, Authorizer, CallTarget, ClaimMapper, ClaimMapperWrapper, Claims, ClientCertificate, Credentials,
    Decision, DefaultAuthorizer, Permission, Roles, Scope,
};
use crate::{
    ClientAuth, Error, OtlpProtocol, PeerCertificates, PeerTlsOptions, Server, ServerBuilder, ServerInfo, TlsOptions,
    TlsVersion,
};

type Boxed<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;
type Mapped = Result<Option<Arc<Claims>>, AuthError>;

fn build(path: &Path, text: &str) -> Result<Server, Error> {
    Server::builder()
        .config_file(path)
        .data_dir(path)
        .backup_to(text)
        .archival_uri(text)
        .archival_allow(text)
        .in_memory()
        .node_name(text)
        .listen(text)
        .internal_listen(text)
        .advertise(text)
        .internal_advertise(text)
        .http_port(0_u16)
        .ui_port(0_u16)
        .ui_ip(text)
        .ui_public_path(text)
        .ui_codec_endpoint(text)
        .ui_codec_auth(text)
        .metrics_port(0_u16)
        .otlp_endpoint(text)
        .otlp_protocol(OtlpProtocol::Grpc)
        .otlp_sample_ratio(0_f64)
        .otlp_spans_per_second(0_u32)
        .otlp_service_name(text)
        .otlp_headers_file(path)
        .otlp_ca(path)
        .otlp_cert(path, path)
        .bootstrap()
        .bootstrap_expect(0_u32)
        .join([text])
        .replication_factor(0_u32)
        .namespace(text)
        .tls(TlsOptions::new(path, path))
        .tls_dir(path)
        .peer_tls(PeerTlsOptions::JoinTokenFile(path.to_owned()))
        .insecure()
        .auth_config(path)
        .admin_key_file(path)
        .audit_log(path)
        .claim_mapper(Custom)
        .wrap_claim_mapper(Custom)
        .authorizer(DefaultAuthorizer)
        .set(text, 1)
        .dynamic_config(path)
        .memory_limit(0_u64)
        .shutdown_delay(Duration::ZERO)
        .start()
}

async fn run(server: Server) {
    let _: Result<ServerInfo, Error> = sendable(server.started()).await;
    let _: Result<ServerInfo, Error> = sendable(server.ready()).await;
    let _: Option<String> = server.unready_reason();
    server.reload();
    let _: Result<(), Error> = sendable(server.wait()).await;
    let _: Result<(), Error> = sendable(server.stop()).await;
}

fn sendable<F: Future + Send>(future: F) -> F {
    future
}

fn info(info: ServerInfo) {
    let _: u64 = info.node_id;
    let _: [String; 4] = [info.node_name, info.cluster_id, info.api_address, info.internal_address];
    let _: [Option<SocketAddr>; 3] = [info.http_address, info.console_address, info.metrics_address];
}

fn errors() {
    let _: [fn(String) -> Error; 5] = [
        Error::Config,
        Error::AddressInUse,
        Error::DataDirInUse,
        Error::Start,
        Error::Failed,
    ];
    let _: [Error; 3] = [Error::Removed, Error::Stopped, Error::NotReleased];
    let _: [fn(String) -> AuthError; 2] = [AuthError::Invalid, AuthError::Unavailable];
}

fn options(path: &Path) {
    let tls = TlsOptions::new(path, path);
    let _: [PathBuf; 2] = [tls.cert, tls.key];
    let _: Option<PathBuf> = tls.client_ca;
    let _: [ClientAuth; 3] = [tls.client_auth, ClientAuth::Optional, ClientAuth::Required];
    let _: [TlsVersion; 3] = [tls.min_version, TlsVersion::V1_2, TlsVersion::V1_3];
    let _: [OtlpProtocol; 2] = [OtlpProtocol::Grpc, OtlpProtocol::HttpProtobuf];

    let peer = PeerCertificates::new(path, path, path);
    let _: [PathBuf; 3] = [peer.cert, peer.key, peer.ca];
    let _: String = peer.name;
    let _: &str = PeerCertificates::NAME_DEFAULT;
    let _: fn(String) -> PeerTlsOptions = PeerTlsOptions::JoinToken;
    let _: fn(PathBuf) -> PeerTlsOptions = PeerTlsOptions::JoinTokenFile;
    let _: fn(PeerCertificates) -> PeerTlsOptions = PeerTlsOptions::External;
}

fn credentials(credentials: Credentials<'_>, certificate: ClientCertificate) {
    let _: [Option<&str>; 2] = [credentials.authorization, credentials.extras];
    let _: Option<&ClientCertificate> = credentials.certificate;
    let _: Option<IpAddr> = credentials.address;

    let _: [String; 2] = [certificate.subject, certificate.common_name];
    let _: [Vec<String>; 2] = [certificate.dns_names, certificate.uris];
    let _: i64 = certificate.not_after;
    let _: Vec<u8> = certificate.der;
}

fn claims() {
    let claims = Claims::new("method", "subject");
    let _: &'static str = claims.method;
    let _: String = claims.subject;
    let _: BTreeMap<String, Roles> = claims.namespaces;
    let _: BTreeMap<String, String> = claims.namespace_ids;

    let all = Roles::NONE | Roles::WORKER | Roles::READ | Roles::WRITE | Roles::ADMIN | Roles::TASKS | Roles::METRICS;
    let _: [Roles; 2] = [all.with_included(), all.within(claims.system)];
    let _: bool = all.contains(claims.system);
}

fn call(target: CallTarget<'_>) {
    let _: [&str; 3] = [target.service, target.method, target.namespace];
    let _: Option<Roles> = target.narrow_role;
    let permission: Permission = target.permission;
    let _: [Scope; 3] = [permission.scope, Scope::Namespace, Scope::Cluster];
    let _: [Access; 4] = [permission.access, Access::Read, Access::Write, Access::Admin];
    let _: [Decision; 2] = [Decision::Allow, Decision::Deny(String::new())];
    let _: bool = DefaultAuthorizer.may_allow_anonymous();
}

/// Implements only the required methods, so that a new one fails to compile.
#[derive(Debug)]
struct Custom;

impl ClaimMapper for Custom {
    fn claims<'a>(&'a self, _: Credentials<'a>) -> Boxed<'a, Mapped> {
        Box::pin(async { Ok(None) })
    }
}

impl ClaimMapperWrapper for Custom {
    fn claims<'a>(&'a self, credentials: Credentials<'a>, inner: &'a dyn ClaimMapper) -> Boxed<'a, Mapped> {
        inner.claims(credentials)
    }
}

impl Authorizer for Custom {
    fn authorize<'a>(&'a self, claims: Option<&'a Claims>, target: CallTarget<'a>) -> Boxed<'a, Decision> {
        DefaultAuthorizer.authorize(claims, target)
    }
}

fn traits() {
    fn shared<T: Debug + Send + Sync + 'static>() {}
    fn value<T: Debug + Clone + Eq + Send + Sync>() {}
    fn small<T: Copy + Send + Sync>() {}
    fn has_default<T: Default>() {}
    fn error<T: std::error::Error>() {}

    shared::<Server>();
    value::<(ServerInfo, Error, TlsOptions, PeerTlsOptions, PeerCertificates)>();
    value::<(ClientAuth, TlsVersion, OtlpProtocol, ClientCertificate)>();
    value::<(AuthError, Claims, Decision, Roles, Permission, Scope, Access)>();
    small::<(ClientAuth, TlsVersion, OtlpProtocol, Roles, Permission, Scope, Access)>();
    small::<(Credentials<'static>, CallTarget<'static>, DefaultAuthorizer)>();
    has_default::<(ServerBuilder, Claims, Roles, Credentials<'static>, ClientCertificate)>();
    error::<Error>();
    error::<AuthError>();
}
