//! Decides a member's next step in replacing the built-in CA with a new one. It does no I/O: `upkeep.rs` performs the
//! steps.
//!
//! # Contract
//! A member first stores a stage in its keyring, and then reports it to the metadata. After a crash it reports again.
//! It enters a stage only when all members have reported the previous one, so any two members accept each other's
//! certificates at all times.
//!
//! | stage | accepts the old CA | accepts the new CA | presents |
//! | --- | --- | --- | --- |
//! | pinned | only for the members' registered keys | no | old |
//! | trusted | the same | yes | old |
//! | switched | the same | yes | new |
//! | complete | no | yes | new |
//!
//! A removed node still has the old CA's key, and can make a certificate for any node id. It does not have the members'
//! own keys. So the removed node is locked out once all members are pinned, and only then is the new CA created.

use bristlecone_engine::metadata::MetaView;
use bristlecone_engine::metadata::peer_credentials::{active_rotation, common_stage, holders};
use bristlecone_proto::node::RotationReport;
use bristlecone_proto::record::ca_rotation::Stage;
use bristlecone_proto::record::{Authority, Keyring};
use bristlecone_transport::tls::{authority, token};

/// A member's next step.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Step {
    /// Store this keyring.
    Store(Box<Keyring>),
    /// Create a CA, and store it as the next one.
    Create,
    /// Fetch the CA from one of these members, and store it as the next one.
    Fetch { authority_id: String, holders: Vec<u64> },
    /// Send this report to the metadata.
    Report(RotationReport),
}

/// Returns the next step, or `None` if the member has to wait. Before a step is taken, `view` must have passed a read
/// barrier: with a stale view, the member could replace the only copy of the new CA.
pub(super) fn next_step(keyring: &Keyring, view: &MetaView) -> Option<Step> {
    let rotation = active_rotation(view)?;
    let common = common_stage(&rotation);
    if keyring.authority.is_none() || rotation.stages.get(&keyring.node_id) != Some(&common.into()) {
        return None;
    }
    let next_id = id_of(keyring.next_authority.as_ref());
    let (stage, wanted) = match common {
        Stage::Started => {
            let member_keys = view
                .present_members()
                .map(|member| (member.node_id, member.peer_key.clone()))
                .collect();
            (
                Stage::Pinned,
                Keyring {
                    member_keys,
                    has_rotated: true,
                    ..keyring.clone()
                },
            )
        }
        Stage::Pinned => {
            let holders: Vec<u64> = holders(&rotation).collect();
            if holders.is_empty() && next_id.is_empty() {
                return Some(Step::Create);
            }
            if !holders.is_empty() && next_id != rotation.authority_id {
                return Some(Step::Fetch {
                    authority_id: rotation.authority_id,
                    holders,
                });
            }
            (Stage::Trusted, keyring.clone())
        }
        Stage::Trusted => (
            Stage::Switched,
            Keyring {
                signs_with_next: true,
                ..keyring.clone()
            },
        ),
        Stage::Switched => (Stage::Complete, completed(keyring.clone())),
        Stage::Complete => return None,
    };
    if wanted != *keyring {
        return Some(Step::Store(Box::new(wanted)));
    }
    let initial_token = keyring.token.as_ref().filter(|token| !token::is_expiring(&token.id));
    Some(Step::Report(RotationReport {
        number: rotation.number,
        node_id: keyring.node_id,
        stage: stage.into(),
        authority_id: if stage == Stage::Complete {
            id_of(keyring.authority.as_ref())
        } else {
            next_id
        },
        seen_authority_id: rotation.authority_id,
        token_id: initial_token.map_or_default(|token| token.id.clone()),
    }))
}

/// Replaces the old CA with the new one. Idempotent.
fn completed(mut keyring: Keyring) -> Keyring {
    keyring.authority = keyring.next_authority.take().or(keyring.authority);
    keyring.signs_with_next = false;
    keyring.member_keys.clear();
    keyring
}

/// Returns the id of a CA, or an empty string for none.
pub(super) fn id_of(authority: Option<&Authority>) -> String {
    authority.map_or_default(|authority| authority::id(&authority.certificate))
}
