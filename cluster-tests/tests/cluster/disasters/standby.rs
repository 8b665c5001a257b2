//! Go and Python workflows move money through a switchover, a failback and a failover between two sites.

use std::time::Duration;

use bristlecone_cluster_tests::api::{Api, NAMESPACE};
use bristlecone_cluster_tests::node::{Location, StartMode};
use bristlecone_cluster_tests::object_store::ObjectStore;
use bristlecone_cluster_tests::program::Program;
use bristlecone_cluster_tests::{Cluster, Node};
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::PollWorkflowTaskQueueRequest;
use bristlecone_tier::tier;
use tokio::time::timeout;

use super::drill::{GENERATE_KEY, nanos, now, point_after};
use super::{Operator, Step, scratch, seeds, steps};
use crate::pages::Page;
use crate::{assert_success, wait_cli_error};

const PAGE: Page<Step> = Page {
    text: include_str!("../../../../docs/operate/standby.md"),
    parse: steps,
};
const ACCOUNTS: [&str; 6] = ["go-1", "go-2", "go-3", "python-1", "python-2", "python-3"];
const START_PRIMARY: &str = "bristlecone start --data-dir $NEW --bootstrap-expect 3 --join $SEEDS";
const STATUS: &str = "standby status --address $STANDBY";

#[tier(ci, slow, needs(go_sdk, python_sdk, seaweedfs))]
async fn money_is_conserved_through_a_switchover_a_failback_and_a_failover() {
    assert_eq!(PAGE.titles(), ["Start a standby", "Failover", "Switchover", "Rehearse"]);
    let mut primary = Cluster::unstarted("site-a", 3);
    let mut standby = Cluster::unstarted("site-b", 3);
    let mut operator = Operator::new(&mut primary);
    let store = ObjectStore::s3().await;
    operator
        .set("BACKUPS", store.uri("backups"))
        .set("BRISTLECONE_BACKUP_KEY_FILE", scratch(&mut primary, "key"));
    for (name, value) in store.env() {
        operator.set(&name, value);
    }
    assert_success(&operator.output(GENERATE_KEY));
    start_site(
        &mut operator,
        &mut primary,
        &Step {
            script: START_PRIMARY.into(),
            ..Step::default()
        },
    );
    primary.wait_healthy().await;
    Api::new(&primary.addresses())
        .start("witness", "W", "unpolled", &(), "witness")
        .await
        .expect("started");
    let mut workers = start_workers(&primary);
    let mut bank = Program::python("bank", &primary.address(1), &ACCOUNTS);
    bank.ask("open").await;

    for _ in ["switchover", "failback"] {
        start_standby(&mut operator, &primary, &mut standby).await;
        bank.ask("wait 20").await;
        let [hold, promote, resume] = PAGE.section("Switchover");
        operator.run(&hold);
        drop(workers);
        operator.run(&promote);
        workers = start_workers(&standby);
        operator.run(&resume);
        bank.ask(&format!("connect {}", standby.address(1))).await;
        wait_cli_error(&primary, 1, &["resume", "--force"], "has taken over").await;
        primary.kill_all();
        std::mem::swap(&mut primary, &mut standby);
    }

    start_standby(&mut operator, &primary, &mut standby).await;
    rehearse(&mut operator, &mut primary).await;
    bank.ask("wait 20").await;
    let stored = point_after(&primary, now()).await;
    // These payments are certain to be lost.
    store.stop();
    let cut = now();
    bank.ask("wait 10").await;
    primary.kill_all();
    bank.ask("stop").await;
    drop(workers);
    store.start();
    let [promote, resume] = PAGE.section("Failover");
    operator.run(&promote);
    let _workers = start_workers(&standby);
    operator.run(&resume);
    let point = operator.read(STATUS, "/promoted/time").await.parse().expect("a time");
    // The id of a point has whole milliseconds.
    assert!(
        nanos(point) + 1_000_000 > nanos(stored),
        "it was promoted at {point}, although {stored} was stored"
    );

    let [_, start, _] = PAGE.section("Start a standby");
    start_site(&mut operator, &mut primary, &start);
    let dispatched = tokio::spawn(poll_witness(Api::new(&primary.addresses())));
    wait_cli_error(&primary, 1, &["resume"], "has taken over").await;
    let old = Api::new(&primary.addresses());
    let transfers = old
        .count("ExecutionStatus = 'Completed'")
        .await
        .expect("reads continue");
    let _old_workers = start_workers(&primary);
    bank.ask(&format!("connect {}", standby.address(1))).await;
    bank.ask(&format!("audit {} {}", nanos(point), nanos(cut))).await;
    let new = Api::new(&standby.addresses());
    assert_eq!(
        new.list("ExecutionStatus != 'Completed' AND WorkflowId != 'witness'")
            .await
            .expect("listed"),
        []
    );
    assert!(poll_witness(new).await);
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
    start_site(operator, standby, &start);
    operator.repeat(&status).await;
    let old = operator.read(STATUS, "/source_cluster_id").await;
    operator.set("OLD_ID", old);
}

fn start_site(operator: &mut Operator, site: &mut Cluster, start: &Step) {
    operator.set("SEEDS", seeds(site));
    for number in site.numbers() {
        operator
            .set("NEW", site.node(number).data_dir())
            .start(start, site.node(number));
    }
}

fn start_workers(site: &Cluster) -> [Program; 2] {
    [
        Program::python("bank", &site.address(2), &[]),
        Program::go("accounts", &site.address(2), &[]),
    ]
}

async fn rehearse(operator: &mut Operator, primary: &mut Cluster) {
    let [start, promote] = PAGE.section("Rehearse");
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
    operator.run(&promote);
    let takeover = operator.output("bristlecone cluster resume --address $REHEARSAL --take-over $OLD_ID --force");
    crate::assert_error(&takeover, "is a clone, or was not created from a backup");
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
