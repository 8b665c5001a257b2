//! Automatic placement and the operator's controls, through the admin service.

use std::collections::BTreeSet;

use anyhow::ensure;
use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::cluster::{META_GROUP, leader_of};
use bristlecone_cluster_tests::mode::is_full;
use bristlecone_cluster_tests::wait::until_costly;
use bristlecone_proto::admin::rebalance_step::Kind;
use bristlecone_proto::admin::{ClusterStatusResponse, ConfigureClusterRequest, MoveShardRequest};
use bristlecone_proto::grpc::AdminServiceClient;
use bristlecone_proto::node::ConfigurePlacement;
use bristlecone_proto::record::member::State;
use bristlecone_tier::tier;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{wait_cli_done, wait_cli_error, wait_cli_success, wait_error};

const WORKFLOWS: i64 = 30;
const ZONES: [&str; 3] = ["zone=a", "zone=b", "zone=c"];

#[tier(long, slow)]
async fn growing_from_three_to_six_nodes_splits_and_spreads_once_unfrozen() {
    let mut cluster = Cluster::located("placement-growth", &ZONES.repeat(2));
    let mut admin = start(&mut cluster).await;
    let refused = configure(&mut admin, factor(5))
        .await
        .expect_err("there are only three nodes");
    assert!(refused.message().contains("needs 5 nodes"), "{refused}");

    configure(&mut admin, frozen(true)).await.expect("frozen");
    for _ in ZONES {
        cluster.add();
    }
    until_costly("a dry run with three splits and nine moves", || async {
        let plan = cluster.dry_run().await?;
        let splits = plan
            .steps
            .iter()
            .filter(|step| matches!(step.kind, Some(Kind::Split(_))))
            .count();
        let moves = plan
            .steps
            .iter()
            .filter(|step| matches!(step.kind, Some(Kind::MoveReplica(_))))
            .count();
        ensure!(
            (splits, moves) == (3, 9) && plan.obstacle.contains("frozen"),
            "{plan:?}"
        );
        Ok(())
    })
    .await;
    let status = cluster.status().await.expect("a status");
    assert!(status.shards.len() == 3 && status.shards.iter().all(|shard| shard.current_move.is_none()));

    let [a1, a2, b2] = [1, 4, 5].map(|number| cluster.id_in_status(&status, number));
    let unsafe_move = MoveShardRequest {
        group_id: status.shards[0].group_id,
        source: a1,
        target: b2,
    };
    let refused = admin
        .move_shard(unsafe_move)
        .await
        .expect_err("zone b would have a majority");
    assert!(
        refused.code() == Code::FailedPrecondition && refused.message().contains("share a zone"),
        "{refused}"
    );

    configure(&mut admin, frozen(false)).await.expect("unfrozen");
    let status = wait_balanced(&cluster, 3).await;
    assert_eq!(
        BTreeSet::from_iter(status.shards.iter().map(|shard| shard.preferred_leader)).len(),
        6
    );
    assert_eq!(status.shards.len(), 6);

    // The balancer leaves a requested move in place.
    let group_id = status
        .shards
        .iter()
        .find(|shard| shard.replicas.contains(&a1))
        .expect("a shard")
        .group_id;
    for _ in 0..2 {
        admin
            .move_shard(MoveShardRequest {
                group_id,
                source: a1,
                target: a2,
            })
            .await
            .expect("safe and idempotent");
    }
    let status = wait_balanced(&cluster, 3).await;
    assert!(
        status
            .shards
            .iter()
            .any(|shard| shard.group_id == group_id && shard.replicas.contains(&a2))
    );

    for replicas in [5, 3] {
        let change = ConfigurePlacement {
            force: true,
            ..factor(replicas)
        };
        configure(&mut admin, change).await.expect("there are enough nodes");
        wait_balanced(&cluster, replicas as usize).await;
    }

    // A freeze does not keep a node from leaving.
    configure(&mut admin, frozen(true)).await.expect("frozen");
    let left = cluster.id_of(6).await;
    wait_cli_done(&cluster, 1, &["leave", "n6"], "no node named n6").await;
    cluster.forget(6);
    wait_for_voters(&cluster, |voters| voters.len() == 3 && !voters.contains(&left)).await;
    assert_eq!(
        Api::new(&cluster.addresses()).count("").await.expect("counted"),
        WORKFLOWS
    );
    cluster.assert_equal_replicas().await;
}

#[tier(long, idle, slow)]
async fn a_dead_node_is_rebuilt_in_its_zone_and_is_used_again_when_it_returns() {
    let mut cluster = Cluster::located("placement-rebuild", &["zone=a", "zone=b", "zone=c", "zone=c"]);
    let mut admin = start(&mut cluster).await;
    let rebuild_after = Some(prost_types::Duration { seconds: 5, nanos: 0 });
    // A freeze does not stop a rebuild.
    configure(
        &mut admin,
        ConfigurePlacement {
            rebuild_after,
            ..frozen(true)
        },
    )
    .await
    .expect("valid");
    let dead = cluster.id_of(3).await;
    cluster.node(3).kill();
    cluster.add();
    let status = until_costly("the rebuild", || async {
        let status = cluster.status().await?;
        for group in status.shards.iter().map(|shard| shard.group_id).chain([META_GROUP]) {
            let led = leader_of(&status, group).map(|(_, led)| led);
            ensure!(
                led.is_some_and(|led| led.voters.len() == 3 && !led.voters.contains(&dead)),
                "{led:?}"
            );
        }
        Ok(status)
    })
    .await;
    assert!(
        status
            .members
            .iter()
            .any(|member| member.node_id == dead && member.state() == State::Active)
    );

    wait_cli_success(&cluster, 1, &["rebalance", "--unfreeze"]).await;
    cluster.node(3).start().expect("start the node");
    until_costly("the node to hold only new replicas", || async {
        let status = cluster.status().await?;
        let assigned = status
            .shards
            .iter()
            .filter(|shard| shard.replicas.contains(&dead))
            .count();
        let held = status.nodes.get(&dead).map(|reply| reply.groups.len());
        ensure!(
            assigned > 0 && held == Some(assigned + 1),
            "{assigned} shards are assigned, and it holds {held:?}"
        );
        Ok(())
    })
    .await;
    assert_eq!(
        Api::new(&cluster.addresses()).count("").await.expect("counted"),
        WORKFLOWS
    );
    cluster.assert_equal_replicas().await;
}

#[tier(long, idle, slow)]
async fn shards_split_for_cores_and_a_forced_factor_of_one_applies_under_a_freeze() {
    let mut cluster = Cluster::located("placement-cores", &ZONES);
    for number in cluster.numbers() {
        // A node reports its number of worker threads as its cores.
        cluster
            .node(number)
            .environment
            .push(("TOKIO_WORKER_THREADS".into(), "8".into()));
    }
    start(&mut cluster).await;
    assert_eq!(
        wait_balanced(&cluster, 3).await.shards.len(),
        6,
        "one shard for every four cores"
    );

    wait_cli_success(&cluster, 1, &["rebalance", "--freeze"]).await;
    wait_cli_error(&cluster, 1, &["configure", "--replication-factor=1"], "pass --force").await;
    assert_eq!(
        cluster
            .wait_status()
            .await
            .cluster
            .map(|record| record.replication_factor),
        Some(3)
    );
    wait_cli_success(&cluster, 1, &["configure", "--replication-factor=1", "--force"]).await;
    wait_for_voters(&cluster, |voters| voters.len() == 1).await;
    assert_eq!(
        Api::new(&cluster.addresses()).count("").await.expect("counted"),
        WORKFLOWS
    );
    if is_full() {
        drop(cluster);
        split_up_to_the_limit().await;
    }
}

async fn split_up_to_the_limit() {
    let mut cluster = Cluster::unstarted("placement-limit", 1);
    cluster.node(1).flags.push("--test-shards=255".into());
    cluster.start_all();
    cluster.wait_healthy().await;
    cluster.split(2).await;
    wait_error(
        || cluster.command(1, "shard", &["split", "3"]),
        "has reached its limit of 256 shards",
    )
    .await;
    assert_eq!(cluster.wait_status().await.shards.len(), 256);
}

/// Starts the first three nodes and some workflows, and connects to the first node.
async fn start(cluster: &mut Cluster) -> AdminServiceClient<Channel> {
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = Api::new(&cluster.addresses());
    for id in (0..WORKFLOWS).map(|number| number.to_string()) {
        api.start(&id, "W", "unpolled", &id, &id).await.expect("started");
    }
    AdminServiceClient::connect(format!("http://{}", cluster.address(1)))
        .await
        .expect("connected")
}

/// Waits until no shard is moving, and the voters of each satisfy `condition`.
async fn wait_for_voters(cluster: &Cluster, condition: impl Fn(&[u64]) -> bool) {
    until_costly("the expected voters", || async {
        for shard in cluster.status().await?.shards {
            ensure!(shard.current_move.is_none() && condition(&shard.replicas), "{shard:?}");
        }
        Ok(())
    })
    .await;
}

/// Waits until no split or move is left, and every shard has `factor` voters that cover all zones.
async fn wait_balanced(cluster: &Cluster, factor: usize) -> ClusterStatusResponse {
    until_costly("a balanced cluster", || async {
        let plan = cluster.dry_run().await?;
        let status = cluster.status().await?;
        // A busy machine can delay a transfer that the shard map already asks for.
        let mut steps = plan.steps.iter();
        let is_done = steps.all(|step| step.is_in_progress && matches!(step.kind, Some(Kind::TransferLeader(_))));
        let are_all_up = status.nodes.len() == status.members.len();
        ensure!(is_done && are_all_up && plan.obstacle.is_empty(), "{plan:?}");
        for shard in &status.shards {
            let voters = status
                .members
                .iter()
                .filter(|member| shard.replicas.contains(&member.node_id));
            let zones: BTreeSet<_> = voters.map(|member| &member.locality["zone"]).collect();
            ensure!(
                shard.replicas.len() == factor && zones.len() == 3,
                "{shard:?} is in {zones:?}"
            );
        }
        Ok(status)
    })
    .await
}

async fn configure(admin: &mut AdminServiceClient<Channel>, change: ConfigurePlacement) -> Result<(), Status> {
    admin
        .configure_cluster(ConfigureClusterRequest { change: Some(change) })
        .await
        .map(drop)
}

fn factor(replicas: u32) -> ConfigurePlacement {
    ConfigurePlacement {
        replication_factor: Some(replicas),
        ..ConfigurePlacement::default()
    }
}

fn frozen(is_frozen: bool) -> ConfigurePlacement {
    ConfigurePlacement {
        is_frozen: Some(is_frozen),
        ..ConfigurePlacement::default()
    }
}
