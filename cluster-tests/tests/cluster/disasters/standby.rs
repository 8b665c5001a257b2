//! Go and Python applications run through a switchover, a failback and a failover, on two sites behind one address.

use std::time::{Duration, Instant};

use bristlecone_cluster_tests::api::{Api, NAMESPACE};
use bristlecone_cluster_tests::balancer::Balancer;
use bristlecone_cluster_tests::node::{Location, StartMode};
use bristlecone_cluster_tests::object_store::ObjectStore;
use bristlecone_cluster_tests::program::Program;
use bristlecone_cluster_tests::{Cluster, Node};
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::PollWorkflowTaskQueueRequest;
use bristlecone_tier::tier;
use tokio::time::timeout;

use super::drill::{GENERATE_KEY, nanos, now, point_after};
use super::{Operator, Step, loss_code, scratch, seeds, steps};
use crate::pages::Page;
use crate::{assert_success, stdout, wait_cli_error};

const PAGE: Page<Step> = Page {
    text: include_str!("../../../../docs/operate/standby.md"),
    parse: steps,
};
const ACCOUNTS: [&str; 6] = ["go-1", "go-2", "go-3", "python-1", "python-2", "python-3"];
const START_PRIMARY: &str = "bristlecone start --data-dir $NEW --bootstrap-expect 3 --join $SEEDS";
/// The grace period keeps its default, which is twice the heartbeat timeout in `orders.py`, as the page asks.
const SETTINGS: &str = "bristlecone.backupPointInterval=1s";
const STATUS: &str = "standby status --address $STANDBY";

#[tier(long, slow, needs(go_sdk, haproxy, minio, python_sdk))]
async fn money_is_conserved_through_a_switchover_a_failback_and_a_failover() {
    assert_eq!(PAGE.titles(), ["Start a standby", "Switchover", "Failover", "Rehearse"]);
    let mut primary = Cluster::unstarted("site-a", 3);
    let mut standby = Cluster::unstarted("site-b", 3);
    let balancer = Balancer::start_for_sites(&mut [&mut primary, &mut standby]);
    let mut operator = Operator::new(&mut primary);
    let store = ObjectStore::s3().await;
    operator
        .set("BRISTLECONE_SET", SETTINGS)
        .set("BACKUPS", store.uri("backups"))
        .set("BRISTLECONE_BACKUP_KEY_FILE", scratch(&mut primary, "key"));
    for (name, value) in store.env() {
        operator.set(&name, value);
    }
    assert_success(&operator.output(GENERATE_KEY));
    start_site(&mut operator, &mut primary, START_PRIMARY);
    primary.wait_healthy().await;

    let api = Api::new(std::slice::from_ref(&balancer.address));
    api.start("witness", "W", "unpolled", &(), "witness")
        .await
        .expect("started");
    let workers = start_workers(&balancer.address);
    let mut orders = Program::python("orders", &balancer.address, &[]);
    let mut bank = Program::python("bank", &balancer.address, &ACCOUNTS);
    bank.ask("open").await;

    // No client or worker is restarted or redirected. One activity runs through both takeovers, and so do the waits for
    // a workflow and for an update. The first takeover stops a primary that still serves.
    for (name, is_slow) in [("switchover", false), ("slow failback", true)] {
        start_standby(&mut operator, &primary, &mut standby).await;
        orders.ask("wait 4").await;
        orders.ask("pause").await;
        if is_slow {
            assert_success(&operator.output("bristlecone cluster hold --final --address $PRIMARY"));
            orders.ask("stall").await;
        }
        let [take_over] = PAGE.section("Switchover");
        operator.run(&take_over);

        // The applications must leave the old site while it is still up.
        orders.ask("wait 8").await;
        bank.ask("wait 10").await;
        println!("the {name} paused writes for {}", orders.ask("pause").await);
        wait_cli_error(&primary, 1, &["resume"], "owns the workflows").await;
        primary.kill_all();
        std::mem::swap(&mut primary, &mut standby);
    }
    println!("{} were neither lost nor doubled", orders.ask("audit").await);
    orders.finish().await;

    start_standby(&mut operator, &primary, &mut standby).await;
    rehearse(&mut operator, &mut primary).await;
    bank.ask("wait 10").await;
    let stored = point_after(&primary, now()).await;
    // These payments are certain to be lost.
    store.stop();
    let cut = now();
    bank.ask("wait 10").await;
    primary.kill_all();
    bank.ask("stop").await;
    drop(workers);
    store.start();

    let began = Instant::now();
    fail_over(&mut operator);
    api.signal("witness", "served", &(), "served").await.expect("signaled");
    println!("the failover served after {:.1?}", began.elapsed());
    let _workers = start_workers(&balancer.address);
    let point = operator.read(STATUS, "/promoted/time").await.parse().expect("a time");
    // The id of a point has whole milliseconds.
    assert!(
        nanos(point) + 1_000_000 > nanos(stored),
        "it was promoted at {point}, although {stored} was stored"
    );

    // The old primary returns behind the same address, and only shows what was lost.
    let [_, start, _] = PAGE.section("Start a standby");
    start_site(&mut operator, &mut primary, &start.script);
    let dispatched = tokio::spawn(poll_witness(Api::new(&primary.addresses())));
    wait_cli_error(&primary, 1, &["resume"], "owns the workflows").await;
    let old = Api::new(&primary.addresses());
    let lost = format!("StartTime > '{point}' OR CloseTime > '{point}'");
    assert!(old.count(&lost).await.expect("reads continue") > 0);
    let transfers = old.count("ExecutionStatus = 'Completed'").await.expect("counted");
    let _old_workers = start_workers(&primary.address(2));

    // This covers the payments from before the switchover and the failback too.
    bank.ask(&format!("audit {} {}", nanos(point), nanos(cut))).await;
    assert_eq!(
        api.list("ExecutionStatus != 'Completed' AND WorkflowId != 'witness'")
            .await
            .expect("listed"),
        []
    );
    assert!(poll_witness(api).await);
    assert!(
        !matches!(timeout(Duration::from_secs(2), dispatched).await, Ok(Ok(true))),
        "the old primary dispatches"
    );
    assert_eq!(old.count("ExecutionStatus = 'Completed'").await.ok(), Some(transfers));
    standby.assert_no_node_exited();
}

async fn start_standby(operator: &mut Operator, primary: &Cluster, standby: &mut Cluster) {
    let [schedule, start, status] = PAGE.section("Start a standby");
    operator
        .set("PRIMARY", primary.address(1))
        .set("STANDBY", standby.address(2))
        .repeat(&schedule)
        .await;
    standby
        .numbers()
        .into_iter()
        .for_each(|number| standby.node(number).wipe());
    start_site(operator, standby, &start.script);
    operator.repeat(&status).await;
    let old = operator.read(STATUS, "/source_cluster_id").await;
    operator.set("OLD_ID", old);
}

/// Starts each node with `script`, and with the flags that the balancer has given it.
fn start_site(operator: &mut Operator, site: &mut Cluster, script: &str) {
    operator.set("SEEDS", seeds(site));
    for number in site.numbers() {
        let node = site.node(number);
        let start = Step {
            script: format!("{script} {}", node.flags.join(" ")),
            ..Step::default()
        };
        operator.set("NEW", node.data_dir()).start(&start, node);
    }
}

fn start_workers(address: &str) -> [Program; 2] {
    [
        Program::python("bank", address, &[]),
        Program::go("accounts", address, &[]),
    ]
}

fn fail_over(operator: &mut Operator) {
    let [take_over, accept_loss] = PAGE.section("Failover");
    let output = operator.output(&take_over.script);
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    let shown = stdout(&output);
    take_over.assert_shown(&shown);
    let code = loss_code(&shown).expect("a code");
    operator.set("CODE", code).run(&accept_loss);
}

async fn rehearse(operator: &mut Operator, primary: &mut Cluster) {
    let [start, make_clone] = PAGE.section("Rehearse");
    let mut clone = Node::new(
        scratch(primary, "clone"),
        "clone".into(),
        Location::local(),
        StartMode::Bootstrap,
    );
    operator
        .set("REHEARSAL", &clone.location.api)
        .set("NEW", clone.data_dir())
        .start(&start, &mut clone);
    operator.read("standby status --address $REHEARSAL", "/point").await;
    operator.repeat(&make_clone).await;
    let takeover = operator.output("bristlecone cluster take-over --address $REHEARSAL --from $OLD_ID");
    crate::assert_error(&takeover, "is a clone");
}

/// Returns whether the task that no worker takes is dispatched.
async fn poll_witness(api: Api) -> bool {
    let task_queue = Some(TaskQueue {
        name: "unpolled".into(),
        ..TaskQueue::default()
    });
    let request = PollWorkflowTaskQueueRequest {
        namespace: NAMESPACE.into(),
        task_queue,
        ..Default::default()
    };
    let polled = api
        .call(request, |mut client, request| async move {
            client.poll_workflow_task_queue(request).await
        })
        .await;
    polled.is_ok_and(|task| !task.task_token.is_empty())
}
