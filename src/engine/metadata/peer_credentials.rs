//! Decides changes to join tokens, and records the progress of a CA rotation. Pure.
//!
//! The meta group's leader calls it (`decide.rs`). An *initial* token never expires, whereas the tokens that operators
//! create later are *expiring*. In a rotation, every member passes through the stages `Pinned` (it accepts the old CA
//! only for the members' registered keys), `Trusted` (it has the new CA), `Switched` (it uses the new CA) and
//! `Complete`.
//!
//! # Contract
//! The metadata never holds a CA's private key, only the stage of the rotation that each member has reached. The
//! members carry out the rotation (`node/peer_tls/rotation.rs`). Their reports may be lost, repeated or delayed.
//!
//! The members that take part in a rotation are fixed when it starts, and no node joins until it is complete. Removing
//! a member lets the rotation continue without it.

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::node::{PeerCredentialsChange, RotationReport, peer_credentials_change};
use bristlecone_proto::record::ca_rotation::Stage;
use bristlecone_proto::record::member::State;
use bristlecone_proto::record::{CaRotation, JoinToken, PeerCredentials};
use bristlecone_proto::reply;
use bristlecone_proto::time::timestamp;
use bristlecone_runtime::UnixNanos;
use bristlecone_storage::state::BatchBuilder;
use bristlecone_storage::state::keys::{Key, META_SLOT};
use bristlecone_transport::tls::token::{self, TOKENS_MAX};

use super::view::MetaView;
use crate::put_row::PutRow;

/// Most expiring tokens. It is one less than a member can hold, because a member also holds its initial token.
const EXPIRING_TOKENS_MAX: usize = TOKENS_MAX - 1;
/// Most revoked initial tokens that are remembered. Beyond that, the oldest is forgotten.
const REVOKED_TOKENS_MAX: usize = 4_096;

/// Returns the latest rotation, without the members that were removed since it started.
pub fn latest_rotation(view: &MetaView) -> Option<CaRotation> {
    let mut rotation = view.peer_credentials.rotation.clone()?;
    rotation.stages.retain(|node_id, _| {
        view.member(*node_id)
            .is_some_and(|member| member.state() != State::Removed)
    });
    Some(rotation)
}

/// Like [`latest_rotation`], but returns `None` if that rotation is complete.
pub fn active_rotation(view: &MetaView) -> Option<CaRotation> {
    latest_rotation(view).filter(|rotation| common_stage(rotation) < Stage::Complete)
}

/// Returns the stage that all members have reached.
pub fn common_stage(rotation: &CaRotation) -> Stage {
    rotation
        .stages
        .values()
        .min()
        .map_or(Stage::Complete, |stage| Stage::try_from(*stage).unwrap_or_default())
}

/// Returns the members that have stored the new CA.
pub fn holders(rotation: &CaRotation) -> impl Iterator<Item = u64> {
    rotation
        .stages
        .iter()
        .filter(|(_, stage)| **stage >= i32::from(Stage::Trusted))
        .map(|(node_id, _)| *node_id)
}

/// Writes the row that results from `change`, unless it changes nothing.
pub(super) fn change(
    view: &MetaView,
    rows: &mut BatchBuilder,
    change: PeerCredentialsChange,
    now: UnixNanos,
) -> Result<(), Rejection> {
    let mut credentials = (*view.peer_credentials).clone();
    credentials
        .tokens
        .retain(|_, token| !token::has_expired(token, timestamp(now).seconds));
    match change
        .kind
        .ok_or_else(|| reply::invalid_argument("the request to change peer credentials names no change"))?
    {
        peer_credentials_change::Kind::CreateToken(token) => create_token(view, &mut credentials, token, now)?,
        peer_credentials_change::Kind::RevokeToken(id) => revoke_token(&mut credentials, id),
        peer_credentials_change::Kind::StartRotation(keep_tokens) => {
            start_rotation(view, &mut credentials, keep_tokens)?;
        }
        peer_credentials_change::Kind::Report(report) => record_report(view, &mut credentials, report),
    }
    if credentials != *view.peer_credentials {
        rows.put_row(META_SLOT, &Key::PeerCredentials, &credentials);
    }
    Ok(())
}

/// Checks that a node may join now with the token `token_id`, which is empty if the cluster uses no tokens. The member
/// that verified the token may have had a stale view.
pub(super) fn check_join(view: &MetaView, token_id: &str, now: UnixNanos) -> Result<(), Rejection> {
    let credentials = &view.peer_credentials;
    let is_valid = if token::is_expiring(token_id) {
        credentials
            .tokens
            .get(token_id)
            .is_some_and(|token| !token::has_expired(token, timestamp(now).seconds))
    } else {
        !credentials.revoked_token_ids.iter().any(|revoked| revoked == token_id)
    };
    if !is_valid {
        let message = "the join token has expired or was revoked; create one with `bristlecone cluster token create`";
        return Err(reply::failed_precondition(message));
    }
    if active_rotation(view).is_some() {
        let message = "no node can join until the CA rotation is complete; see `bristlecone cluster ca status`";
        return Err(reply::plain(reply::code::UNAVAILABLE, message));
    }
    Ok(())
}

fn create_token(
    view: &MetaView,
    credentials: &mut PeerCredentials,
    token: JoinToken,
    now: UnixNanos,
) -> Result<(), Rejection> {
    // Until all members are pinned, a removed node could pose as a member and create a token for itself. A token with a
    // nonce is derived from the CA's secret, so it must wait until all members have switched to the new CA.
    let stage = if token.nonce.is_empty() {
        Stage::Pinned
    } else {
        Stage::Switched
    };
    if active_rotation(view).is_some_and(|rotation| common_stage(&rotation) < stage) {
        return Err(rotation_in_progress());
    }
    if credentials.tokens.len() >= EXPIRING_TOKENS_MAX {
        let message = format!("the cluster has reached its limit of {EXPIRING_TOKENS_MAX} join tokens; revoke one");
        return Err(reply::plain(reply::code::RESOURCE_EXHAUSTED, message));
    }
    credentials.tokens.insert(
        token.id.clone(),
        JoinToken {
            created: Some(timestamp(now)),
            ..token
        },
    );
    Ok(())
}

fn revoke_token(credentials: &mut PeerCredentials, id: String) {
    let revoked = &mut credentials.revoked_token_ids;
    if token::is_expiring(&id) {
        credentials.tokens.remove(&id);
    } else if !id.is_empty() && !revoked.contains(&id) {
        revoked.push(id);
        revoked.drain(..revoked.len().saturating_sub(REVOKED_TOKENS_MAX));
    }
}

fn start_rotation(view: &MetaView, credentials: &mut PeerCredentials, keep_tokens: bool) -> Result<(), Rejection> {
    if active_rotation(view).is_some() {
        return Err(rotation_in_progress());
    }
    if let Some(member) = view.present_members().find(|member| member.peer_key.is_empty()) {
        return Err(reply::failed_precondition(format!(
            "node {} has not registered a key for the built-in CA; start it with --join-token, or remove it",
            member.node_id
        )));
    }
    if !keep_tokens {
        credentials.tokens.clear();
    }
    credentials.rotation = Some(CaRotation {
        number: credentials.rotation.as_ref().map_or(0, |last| last.number) + 1,
        stages: view
            .present_members()
            .map(|member| (member.node_id, Stage::Started.into()))
            .collect(),
        authority_id: String::new(),
        keep_tokens,
    });
    Ok(())
}

/// Advances a member by one stage. A report that does not fit the rotation's state is stale, and is ignored.
fn record_report(view: &MetaView, credentials: &mut PeerCredentials, report: RotationReport) {
    let Some(mut rotation) = active_rotation(view).filter(|rotation| rotation.number == report.number) else {
        return;
    };
    let common = i32::from(common_stage(&rotation));
    if rotation.stages.get(&report.node_id) != Some(&common) || report.stage != common + 1 {
        return;
    }
    if report.stage() > Stage::Pinned && report.authority_id != rotation.authority_id {
        // This member proposes a new CA, and the first proposal wins. If all members that held that CA were removed,
        // its key is lost, and the next proposal wins.
        if holders(&rotation).next().is_some() || report.seen_authority_id != rotation.authority_id {
            return;
        }
        rotation.authority_id.clone_from(&report.authority_id);
    }
    if report.stage() == Stage::Pinned && !rotation.keep_tokens {
        revoke_token(credentials, report.token_id);
    }
    rotation.stages.insert(report.node_id, report.stage);
    credentials.rotation = Some(rotation);
}

fn rotation_in_progress() -> Rejection {
    reply::failed_precondition("a CA rotation is in progress; wait until `bristlecone cluster ca status` shows its end")
}
