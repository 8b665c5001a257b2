//! Coordinates a promotion, which turns a standby into a cluster. It runs on the node that `bristlecone standby
//! promote` has called. `calls.rs` is the receiving side.
//!
//! A *switchover* is a promotion that must lose no writes.
//!
//! # Contract
//! Commands may be interrupted, repeated or run concurrently, so a standby's nodes may begin to create several
//! clusters. At most one of those clusters ever has a quorum. Each attempt is a ballot of Paxos, whose value is a
//! restore point and the list of first members:
//!
//! 1. A majority *stops*: those nodes refuse earlier ballots, stop following the backup, and do not create or join a
//!    cluster that is still forming.
//! 2. If an earlier proposal's cluster may have a quorum, that proposal is adopted. Otherwise the nodes *reach* one
//!    point, and those that succeed become the first members. So a promotion survives the loss of a node.
//! 3. A majority *accepts* the proposal, and then the first members are told to *commit*.
//!
//! The coordinator keeps no state. The operator's command repeats the call until its node is a member.

use std::collections::BTreeSet;
use std::sync::Arc;

use bristlecone_api::grpc::unjoined::StandbyService;
use bristlecone_proto::admin::{PromoteStandbyRequest, StandbyStatusResponse};
use bristlecone_proto::backup::standby_call::Kind;
use bristlecone_proto::backup::{Promotion, StandbyNode};
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::reply;
use bristlecone_proto::time::timestamp;
use bristlecone_runtime::planted;
use futures::future::BoxFuture;

use super::Standby;
use super::site::Site;
use crate::Role;

/// Why an attempt has ended.
#[derive(Debug, PartialEq, Eq)]
enum Halt {
    /// A later attempt may get further. The CLI shows the text after the words "waiting for".
    Waiting(String),
    /// The operator must do something else.
    Refused(String),
}

impl StandbyService for Standby {
    fn status(self: Arc<Self>) -> BoxFuture<'static, StandbyStatusResponse> {
        Box::pin(async move {
            let site = self.survey(true).await;
            StandbyStatusResponse {
                point: site.point().cloned(),
                nodes: site.nodes.into_iter().map(without_keys).collect(),
                silent: site.silent,
                quorum: site.quorum as u32,
                cluster: site.cluster,
                time: Some(timestamp(self.env.clock.wall())),
            }
        })
    }

    fn promote(self: Arc<Self>, request: PromoteStandbyRequest) -> BoxFuture<'static, Result<String, Rejection>> {
        Box::pin(async move {
            let _coordinating = self.coordinating.lock().await;
            match self.attempt(&request).await {
                Ok(promotion) => {
                    let members = Vec::from_iter(promotion.members.into_iter().map(|member| member.internal_address));
                    Ok(format!(
                        "the first members to create the cluster ({})",
                        members.join(", ")
                    ))
                }
                Err(Halt::Waiting(reason)) => Ok(reason),
                Err(Halt::Refused(reason)) => Err(reply::failed_precondition(reason)),
            }
        })
    }
}

impl Standby {
    /// Returns the decision that the first members are carrying out.
    async fn attempt(self: &Arc<Self>, request: &PromoteStandbyRequest) -> Result<Promotion, Halt> {
        let site = self.survey(self.read(|state| state.stored.accepted.is_none())).await;
        check(&site, request)?;
        // A first member briefly stops responding while it opens its log. Do not start a new ballot because of that.
        if site.nodes.iter().any(|node| node.is_promoting)
            && let Some(decided) = site.decided()
        {
            return Ok(decided.clone());
        }
        check_current(&site, request)?;
        if request.is_switchover && site.decided().is_none() {
            self.refuse_replaced_source(&site).await?;
        }

        let highest = site
            .nodes
            .iter()
            .filter_map(|node| Some(node.state.as_ref()?.ballot))
            .max()
            .unwrap_or(0);
        // The lower 32 bits are random, which keeps two coordinators from using the same ballot.
        let ballot = (((highest >> 32) + 1) << 32) | u64::from(self.env.entropy.next() as u32);
        let stopped = self.ask_again(&site, Kind::Stop(ballot)).await;
        check(&stopped, request)?;

        let promotion = match stopped.binding() {
            Some(earlier) => Promotion {
                ballot,
                ..earlier.clone()
            },
            None => self.propose(&stopped, ballot, request).await?,
        };

        let accepted = self.ask_again(&stopped, Kind::Accept(promotion.clone())).await;
        check_quorum(&accepted, Some(&promotion))?;
        self.ask_again(&accepted, Kind::Commit(promotion.clone())).await;
        Ok(promotion)
    }

    /// Refuses a switchover from a primary that another cluster has replaced. Such a primary stays read-only, so its
    /// restore points look complete, although they contain none of the successor's writes.
    async fn refuse_replaced_source(&self, site: &Site) -> Result<(), Halt> {
        let source = site
            .point()
            .and_then(|point| point.content.as_ref())
            .map(|point| point.cluster_id.clone());
        // Continue if the search fails. `standby status` and `cluster resume` report that failure.
        let Ok(Some(successor)) = Box::pin(self.find_successor(source.unwrap_or_default())).await else {
            return Ok(());
        };
        Err(Halt::Refused(format!(
            "cluster {successor} has replaced the primary, so a switchover would lose its work; to follow the new \
             cluster, restart the standby's nodes with empty data directories"
        )))
    }

    async fn propose(
        self: &Arc<Self>,
        stopped: &Site,
        ballot: u64,
        request: &PromoteStandbyRequest,
    ) -> Result<Promotion, Halt> {
        let (Role::Bootstrap { replication_factor, .. } | Role::JoinOrBootstrap { replication_factor, .. }) =
            self.config.role
        else {
            return Err(Halt::Refused(
                "cannot promote: this node was started with neither --bootstrap nor --bootstrap-expect".into(),
            ));
        };

        let fresh = Promotion {
            point: stopped.point().cloned(),
            uri: self.source.uri.to_string(),
            is_clone: request.is_clone,
            replication_factor,
            ..Promotion::default()
        };
        let proposal = Promotion {
            id: ballot,
            ballot,
            members: Vec::new(),
            ..stopped.decided().cloned().unwrap_or(fresh)
        };
        let reached = self.ask_again(stopped, Kind::Reach(proposal.clone())).await;

        // During an upgrade, the version that most nodes have is promoted.
        let with_version = |version: &String| {
            let proposal = Promotion {
                version: version.clone(),
                ..proposal.clone()
            };
            Promotion {
                members: reached.first_members(&proposal),
                ..proposal
            }
        };
        let versions = reached
            .nodes
            .iter()
            .map(|node| &node.version)
            .chain([&proposal.version]);
        let best = versions
            .map(with_version)
            .max_by_key(|candidate| candidate.members.len())
            .filter(|candidate| !candidate.members.is_empty());
        best.ok_or_else(|| Halt::Waiting("a node that has the chosen point".into()))
    }
}

/// Checks that a promotion of these nodes is possible, and is the one that the operator has asked for.
fn check(site: &Site, request: &PromoteStandbyRequest) -> Result<(), Halt> {
    if !planted!(PromotionWithoutMajority) {
        check_quorum(site, site.binding())?;
    }
    let sources = site
        .nodes
        .iter()
        .filter_map(|node| Some(node.state.as_ref()?.source_cluster_id.as_str()));
    let sources = Vec::from_iter(sources.filter(|id| !id.is_empty()).collect::<BTreeSet<_>>());
    if sources.len() > 1 {
        let sources = sources.join(", ");
        return Err(Halt::Refused(format!(
            "the nodes follow different clusters ({sources}); stop the nodes that follow the wrong cluster"
        )));
    }

    let point = site
        .point()
        .ok_or_else(|| Halt::Refused("no node has loaded a restore point yet".into()))?;
    if point.id < request.point_id {
        let id = &point.id;
        let confirmed = &request.point_id;
        return Err(Halt::Refused(format!(
            "the nodes that respond can be promoted only at point {id}, which is older than {confirmed}; repeat the \
             command to accept the older point"
        )));
    }

    let may_lose = request.is_switchover
        && point
            .content
            .as_ref()
            .is_none_or(|content| content.read_only_since.is_none());
    match site.decided() {
        Some(decided) if decided.is_clone != request.is_clone => {
            let flag = if decided.is_clone { "with" } else { "without" };
            Err(Halt::Refused(format!(
                "a promotion {flag} --clone has begun, and cannot be changed"
            )))
        }
        Some(_) if may_lose => Err(Halt::Refused(
            "cannot switch over: an earlier promotion has begun at a restore point that may be missing writes; repeat \
             the command without --switchover to finish it"
                .into(),
        )),
        None if may_lose => Err(Halt::Waiting(
            "the primary's last point; run `bristlecone cluster hold --read-only` there, and check its backups".into(),
        )),
        Some(_) | None => Ok(()),
    }
}

fn check_quorum(site: &Site, promotion: Option<&Promotion>) -> Result<(), Halt> {
    if let Some(cluster) = &site.cluster {
        return Err(Halt::Waiting(format!(
            "this node to join cluster {}",
            cluster.cluster_id
        )));
    }
    if site.votes(promotion) >= site.quorum {
        return Ok(());
    }
    let reasons: String = site
        .silent
        .iter()
        .map(|(address, reason)| format!("; {address}: {reason}"))
        .collect();
    Err(Halt::Waiting(format!(
        "{} of the standby's nodes to respond{reasons}",
        site.quorum
    )))
}

/// Checks that the standby is not about to apply a newer point. A switchover must lose no writes, so it also needs a
/// node that has confirmed that no newer point exists.
fn check_current(site: &Site, request: &PromoteStandbyRequest) -> Result<(), Halt> {
    let is_healthy = |node: &&StandbyNode| node.point.as_ref() == site.point() && node.problem.is_empty();
    // A node that has accepted a proposal stops following the backup, so waiting for it would not help.
    let is_following = |node: &&StandbyNode| node.state.as_ref().is_some_and(|state| state.accepted.is_none());
    let healthy = site.nodes.iter().filter(is_healthy);
    if site.decided().is_some() || healthy.clone().any(|node| node.unapplied_points == 0) {
        Ok(())
    } else if healthy.filter(is_following).count() > 0 {
        Err(Halt::Waiting("the standby to apply the newest points".into()))
    } else if request.is_switchover {
        Err(Halt::Waiting(
            "a node that can read the newest point; see `bristlecone standby status`".into(),
        ))
    } else {
        Ok(())
    }
}

/// Removes the join keys from a status. Anyone who knows such a key could join as a first member.
fn without_keys(mut node: StandbyNode) -> StandbyNode {
    node.reached.clear();
    node.member.iter_mut().for_each(|member| member.key.clear());
    if let Some(state) = &mut node.state {
        state.key.clear();
        let promotions = state.accepted.iter_mut().chain(&mut state.committed);
        promotions
            .flat_map(|promotion| &mut promotion.members)
            .for_each(|member| member.key.clear());
    }
    node
}

#[cfg(test)]
mod tests {
    use super::super::site::tests::node;
    use super::*;

    fn verdict(change: fn(&mut Site, &mut PromoteStandbyRequest)) -> String {
        let mut site = Site {
            nodes: vec![node('a', "1"), node('b', "2")],
            quorum: 2,
            ..Site::default()
        };
        let mut request = PromoteStandbyRequest::default();
        change(&mut site, &mut request);
        format!(
            "{:?}",
            check(&site, &request).and_then(|()| check_current(&site, &request))
        )
    }

    #[test]
    fn a_promotion_needs_a_majority_one_source_and_the_confirmed_point() {
        assert_eq!(verdict(|_, request| request.point_id = "1".into()), "Ok(())");
        assert!(verdict(|_, request| request.point_id = "3".into()).contains("older than 3"));
        assert!(verdict(|site, _| site.quorum = 3).contains("3 of the standby's nodes"));
        let differ = |site: &mut Site, _: &mut _| {
            for state in site.nodes.iter_mut().flat_map(|node| &mut node.state) {
                state.source_cluster_id.clone_from(&state.key);
            }
        };
        assert!(verdict(differ).contains("different clusters"));
    }

    bristlecone_runtime::must_detect!(
        a_promotion_needs_a_majority_one_source_and_the_confirmed_point,
        PromotionWithoutMajority
    );

    #[test]
    fn only_a_failover_goes_ahead_without_the_newest_point() {
        assert!(verdict(|_, request| request.is_switchover = true).contains("hold --read-only"));
        assert!(verdict(|site, _| site.nodes[1].unapplied_points = 9).contains("apply the newest points"));
        assert_eq!(verdict(|site, _| site.nodes[1].problem = "corrupt".into()), "Ok(())");
        let unreadable = |site: &mut Site, request: &mut PromoteStandbyRequest| {
            let point = site.nodes[1]
                .point
                .get_or_insert_default()
                .content
                .get_or_insert_default();
            point.read_only_since = Some(timestamp(1));
            site.nodes[1].problem = "down".into();
            request.is_switchover = true;
        };
        assert!(verdict(unreadable).contains("can read the newest point"));
    }
}
