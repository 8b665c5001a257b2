//! The TLS 1.3 handshake itself. It proves only that each side holds the key of the certificate that it presented;
//! `exchange.rs` decides whether to accept that certificate.
//!
//! The *anonymous* certificate identifies no node, and is shown to a dialler that does not name the cluster's CA.

use std::io;
use std::sync::Arc;

use bristlecone_base::tls::{provider, rustls_error};
use bristlecone_proto::node::Refusal;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::verify_tls13_signature;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{Acceptor, NoServerSessionStorage};
use rustls::sign::SingleCertAndKey;
use rustls::version::TLS13;
use rustls::{ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::Instant;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector, client, server};

use super::authority::ANONYMOUS_NAME;
use super::failure::{Failure, Rejection};
use super::{Credentials, PeerTls, TlsError};
use crate::handshake::Policy;
use crate::network::ByteStream;
use crate::stream::split_stream;
use crate::{frame, handshake};

/// rustls reads 4 KiB at a time. This buffer saves most of those system calls.
const READ_BUFFER_BYTES: usize = 32 << 10;

type Socket = BufReader<Box<dyn ByteStream>>;

/// Performs the dialler's side of the TLS handshake.
pub(super) async fn connect(
    credentials: &Credentials,
    stream: Box<dyn ByteStream>,
) -> Result<client::TlsStream<Socket>, TlsError> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(KeyPossession))
        .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(&credentials.certificate))));
    // Disable resumption, because a resumed session would present no certificates.
    config.resumption = Resumption::disabled();
    let name = credentials
        .server_names()
        .next()
        .unwrap_or_else(|| ANONYMOUS_NAME.into());
    let name = ServerName::try_from(name).map_err(io::Error::other)?;
    let socket = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
    TlsConnector::from(Arc::new(config))
        .connect(name, socket)
        .await
        .map_err(|error| {
            // A node without TLS replies with a frame, which is not a TLS record.
            match rustls_error(&error) {
                Some(Error::InvalidMessage(_)) => Failure::Plaintext.into(),
                _ => error.into(),
            }
        })
}

/// Performs the acceptor's side of the TLS handshake. Also returns whether this node presented its own certificate
/// instead of the anonymous one.
pub(super) async fn accept(
    tls: &PeerTls,
    policy: &dyn Policy,
    credentials: &Credentials,
    stream: Box<dyn ByteStream>,
) -> Result<(server::TlsStream<Socket>, bool), TlsError> {
    let mut socket = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
    if socket.fill_buf().await?.starts_with(&frame::MAGIC) {
        refuse_plaintext(socket).await;
        return Err(Failure::Plaintext.into());
    }
    let start = LazyConfigAcceptor::new(Acceptor::default(), socket).await?;
    let knows_ca = credentials
        .server_names()
        .any(|name| start.client_hello().server_name() == Some(&name));
    let limiter = if knows_ca {
        &tls.member_handshakes
    } else {
        &tls.other_handshakes
    };
    limiter.take(Instant::now()).map_err(|_| Failure::RateLimit)?;
    // Two nodes with external certificates may trust each other although their bundles start with different CAs. So a
    // node with an external certificate always presents it.
    let is_identified = knows_ca || credentials.required_name.is_some();
    if !is_identified && start.client_hello().server_name().is_some_and(Credentials::names_a_ca) {
        policy.called_with_other_ca();
    }
    let certificate = if is_identified {
        &credentials.certificate
    } else {
        &tls.anonymous
    };
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(Arc::new(KeyPossession))
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(certificate))));
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok((start.into_stream(Arc::new(config)).await?, is_identified))
}

/// Tells a node without TLS why it is refused, in the only protocol that it understands.
async fn refuse_plaintext(socket: Socket) {
    let (mut reader, mut writer) = split_stream(Box::new(socket));
    if handshake::receive(&mut reader).await.is_ok() {
        let rejection = Rejection {
            failure: Failure::Plaintext,
            is_remote: true,
        };
        handshake::refuse_anonymously(&mut writer, Refusal::TlsRequired, &rejection.to_string()).await;
    }
}

/// Accepts any certificate whose key signed the handshake.
#[derive(Debug)]
struct KeyPossession;

/// The methods that the two verifier traits have in common.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(Error::General("TLS 1.2 is disabled".into()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(
                message,
                certificate,
                signature,
                &provider().signature_verification_algorithms,
            )
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            provider().signature_verification_algorithms.supported_schemes()
        }
    };
}

impl ServerCertVerifier for KeyPossession {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

impl ClientCertVerifier for KeyPossession {
    /// A missing certificate is rejected later, by `exchange.rs`, which tells the peer the reason.
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}
