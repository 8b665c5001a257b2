//! Serves the calls of a promotion (`promotion.rs`) on one node of a standby.
//!
//! A promotion is a round of Paxos. A *ballot* numbers an attempt, and a *proposal* names a restore point and the first
//! members. The *follower* is the task that applies newer restore points.
//!
//! # Contract
//! A ballot and a proposal are durable before they are acknowledged. A node that has accepted a proposal stays at the
//! proposal's restore point, even after a restart. A node that was only told to stop resumes following the backup after
//! a minute, so that a promotion that fails early leaves a working standby.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_proto::Required;
use bristlecone_proto::backup::standby_call::Kind;
use bristlecone_proto::backup::{Promotion, StandbyCall, StandbyNode, StandbyState};
use futures::future::BoxFuture;
use tokio::time::{Instant, timeout};

use super::{Standby, State};
use crate::membership::joins::StandbyHandler;

/// How long a call waits for the follower.
pub(super) const FOLLOW_WAIT: Duration = Duration::from_secs(4);
/// How long `Stop` and `Reach` keep the follower from passing a point.
const PAUSE_TIME: Duration = Duration::from_secs(60);

impl StandbyHandler for Standby {
    fn serve(self: Arc<Self>, call: StandbyCall) -> BoxFuture<'static, Result<StandbyNode, String>> {
        // Serve the call in its own task, because a write must finish under its lock even if the caller disconnects.
        let served = self.env.tasks.clone().spawn_joined(async move {
            self.handle(call.kind.context("this version does not support the call")?)
                .await
                .map(|()| self.describe())
        });
        Box::pin(async move {
            served
                .await
                .map_err(|error| error.to_string())?
                .map_err(|error| format!("{error:#}"))
        })
    }
}

impl Standby {
    async fn handle(self: &Arc<Self>, call: Kind) -> anyhow::Result<()> {
        let ballot = match &call {
            Kind::Describe(false) => return Ok(()),
            Kind::Describe(true) => {
                self.await_follower().await;
                return Ok(());
            }
            Kind::Stop(ballot) => *ballot,
            Kind::Reach(promotion) | Kind::Accept(promotion) | Kind::Commit(promotion) => promotion.ballot,
        };
        let changing = self.changing.lock().await;
        let node = self.describe();
        let until = Instant::now() + PAUSE_TIME;
        ensure!(
            !self.read(|state| state.is_closed),
            "the node is restarting, or joining a cluster"
        );
        self.save(after(&node, ballot, &call)?).await?;
        self.update(|state| match &call {
            Kind::Describe(_) => {}
            Kind::Stop(_) => state.pause = node.point.map(|point| (point, until)),
            Kind::Reach(promotion) => state.pause = promotion.point.clone().map(|point| (point, until)),
            Kind::Accept(_) => state.pause = None,
            Kind::Commit(_) => state.committed_at = Some(Instant::now()),
        });
        drop(changing);
        if let Kind::Reach(promotion) = call {
            let is_behind = self.read(|state| state.report.point != promotion.point);
            let reach = futures::future::OptionFuture::from(is_behind.then(|| self.await_follower()));
            tokio::join!(reach, self.survey(false));
        }
        Ok(())
    }

    /// Makes the follower look for newer points, and waits until it has applied them or failed.
    async fn await_follower(&self) {
        let asked = Instant::now();
        let mut states = self.state.subscribe();
        self.wake.notify_one();
        let is_done = |state: &State| state.settled >= Some(asked) || state.report.load_bytes > 0;
        if timeout(FOLLOW_WAIT, states.wait_for(is_done)).await.is_err() {
            self.update(|state| {
                if state.report.unapplied_points == 0 && state.report.problem.is_empty() {
                    state.report.problem = "the backup store does not respond".into();
                }
            });
        }
    }
}

/// Returns the stored state of `node` after a call, or why the node refuses the call.
fn after(node: &StandbyNode, ballot: u64, call: &Kind) -> anyhow::Result<StandbyState> {
    let mut stored = node.state.clone().required("StandbyNode.state")?;
    ensure!(ballot >= stored.ballot, "another command is promoting the standby");
    stored.ballot = ballot;
    if let Kind::Accept(promotion) | Kind::Commit(promotion) = call {
        let is_member = promotion.members.iter().any(|member| member.key == stored.key);
        ensure!(
            !is_member || can_carry_out(node, promotion),
            "the node does not have the chosen point"
        );
        stored.accepted = Some(promotion.clone());
        if is_member && matches!(call, Kind::Commit(_)) {
            stored.committed = Some(promotion.clone());
        }
    }
    Ok(stored)
}

/// Returns whether the node's rows would equal those of the other first members.
pub(super) fn can_carry_out(node: &StandbyNode, promotion: &Promotion) -> bool {
    let rewrite = |proposal: &Promotion| (proposal.uri.clone(), proposal.is_clone, proposal.version.clone());
    node.point == promotion.point
        && match node.state.as_ref().and_then(|state| state.committed.as_ref()) {
            Some(committed) => rewrite(committed) == rewrite(promotion),
            None => node.version == promotion.version,
        }
}

#[cfg(test)]
mod tests {
    use super::super::site::tests::{node, promotion};
    use super::*;

    #[test]
    fn a_node_refuses_an_earlier_ballot_and_a_role_that_it_cannot_fill() {
        let mut own = node('a', "1");
        let decided = promotion("ab", "1");
        let commit =
            |node: &StandbyNode, proposal: &Promotion| after(node, proposal.ballot, &Kind::Commit(proposal.clone()));
        assert_eq!(commit(&own, &decided).unwrap().committed, Some(decided.clone()));
        assert_eq!(commit(&node('c', "0"), &decided).unwrap().committed, None);
        assert!(commit(&node('b', "2"), &decided).is_err());
        assert!(
            commit(
                &own,
                &Promotion {
                    version: "other".into(),
                    ..decided.clone()
                }
            )
            .is_err()
        );
        own.state = after(&own, decided.ballot + 1, &Kind::Stop(decided.ballot + 1)).ok();
        assert!(commit(&own, &decided).is_err());
    }
}
