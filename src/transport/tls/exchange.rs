//! After the TLS handshake between two nodes, each side sends a *verdict*, which accepts or rejects the other side.
//!
//! The acceptor presents an *anonymous* certificate, which identifies no node, to a dialler that does not name the
//! cluster's CA (`session.rs`).
//!
//! # Contract
//! ```text
//! byte 0   0 if the sender has no objection, or else the number of a `Failure`
//! byte 1   the number of token proofs
//! then     the proofs, 32 bytes each
//! ```
//! If the acceptor presented its own certificate, each side verifies the other's certificate. If the acceptor presented
//! the anonymous certificate, the dialler sends a proof for each of its join tokens (see `token.rs`). The acceptor
//! replies with its own proof only for a token that the dialler has proved. A caller without a token therefore gets
//! nothing against which it could test guesses.

use std::sync::Arc;

use bristlecone_base::tls::CertificateInfo;
use rustls::ConnectionCommon;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::authority::ANONYMOUS_NAME;
use super::failure::{Failure, Rejection};
use super::proof::{Basis, Evidence, Proof};
use super::token::{self, Digest32, TOKENS_MAX};
use super::{PeerTls, Secured, Side, TlsError, session};
use crate::handshake::Policy;
use crate::network::ByteStream;

const EXPORTER_LABEL: &[u8] = b"EXPORTER-bristlecone-join";

/// Authenticates the acceptor, and this node to it.
pub(super) async fn as_dialler(tls: &Arc<PeerTls>, stream: Box<dyn ByteStream>) -> Result<Secured, TlsError> {
    let credentials = tls.current();
    let now = tls.now();
    let mut stream = session::connect(&credentials, stream).await?;
    let (chain, session) = presented(stream.get_ref().1)?;
    let basis = if is_anonymous(&chain) {
        let proofs = credentials
            .valid_tokens(now)
            .map(|token| token::prove(token, Side::Dialler, &session));
        let proofs: Vec<Digest32> = proofs.collect();
        send(&mut stream, None, &proofs).await?;
        let proofs = receive(&mut stream).await?;
        let proved = token::find_proved(credentials.valid_tokens(now), Side::Acceptor, &session, &proofs);
        Basis::Token(proved.ok_or(Failure::Token)?.id.clone())
    } else {
        let verified = credentials.verify(&chain, Side::Acceptor, now);
        send(&mut stream, verified.as_ref().err().copied(), &[]).await?;
        let names = verified?;
        receive(&mut stream).await?;
        Basis::Certificate(names)
    };
    let evidence = Evidence {
        tls: Arc::clone(tls),
        side: Side::Acceptor,
        chain,
        accepted_at: now,
        basis,
    };
    Ok((Box::new(stream), Proof::Tls(Box::new(evidence))))
}

/// Authenticates the dialler, and this node to it.
pub(super) async fn as_acceptor(
    tls: &Arc<PeerTls>,
    policy: &dyn Policy,
    stream: Box<dyn ByteStream>,
) -> Result<Secured, TlsError> {
    let credentials = tls.current();
    let now = tls.now();
    let (mut stream, is_identified) = session::accept(tls, policy, &credentials, stream).await?;
    let (chain, session) = presented(stream.get_ref().1)?;
    let proofs = receive(&mut stream).await?;
    let judged = if is_identified {
        credentials
            .verify(&chain, Side::Dialler, now)
            .map(|names| (Basis::Certificate(names), None))
    } else {
        match token::find_proved(credentials.valid_tokens(now), Side::Dialler, &session, &proofs) {
            Some(token) => Ok((
                Basis::Token(token.id.clone()),
                Some(token::prove(token, Side::Acceptor, &session)),
            )),
            None if proofs.is_empty() => Err(Failure::NoCredentials),
            None => Err(Failure::Token),
        }
    };
    match &judged {
        Ok((_, own_proof)) => send(&mut stream, None, own_proof.as_slice()).await?,
        Err(failure) => send(&mut stream, Some(*failure), &[]).await?,
    }
    let evidence = Evidence {
        tls: Arc::clone(tls),
        side: Side::Dialler,
        chain,
        accepted_at: now,
        basis: judged?.0,
    };
    Ok((Box::new(stream), Proof::Tls(Box::new(evidence))))
}

/// Returns the peer's certificate chain, and the exporter value that identifies the session.
fn presented<T>(connection: &ConnectionCommon<T>) -> Result<(Vec<CertificateDer<'static>>, Digest32), TlsError> {
    let chain = connection.peer_certificates().unwrap_or_default().to_vec();
    Ok((chain, connection.export_keying_material([0; 32], EXPORTER_LABEL, None)?))
}

fn is_anonymous(chain: &[CertificateDer<'_>]) -> bool {
    let leaf = chain.first().and_then(|leaf| CertificateInfo::parse(leaf).ok());
    leaf.is_some_and(|leaf| leaf.dns_names == [ANONYMOUS_NAME])
}

async fn send(stream: &mut impl ByteStream, objection: Option<Failure>, proofs: &[Digest32]) -> Result<(), TlsError> {
    let count = u8::try_from(proofs.len()).expect("a node holds at most TOKENS_MAX tokens");
    let mut verdict = vec![objection.map_or(0, |failure| failure as u8), count];
    verdict.extend(proofs.iter().flatten());
    stream.write_all(&verdict).await?;
    Ok(stream.flush().await?)
}

/// Reads the peer's verdict, and returns its proofs unless it objects.
async fn receive(stream: &mut impl ByteStream) -> Result<Vec<Digest32>, TlsError> {
    let objection = stream.read_u8().await?;
    let count = usize::from(stream.read_u8().await?);
    if objection != 0 {
        let failure = Failure::from_number(objection);
        return Err(TlsError::Rejected(Rejection {
            failure,
            is_remote: failure != Failure::Protocol,
        }));
    }
    if count > TOKENS_MAX {
        return Err(Failure::Protocol.into());
    }
    let mut proofs = vec![[0; 32]; count];
    stream.read_exact(proofs.as_flattened_mut()).await?;
    Ok(proofs)
}
