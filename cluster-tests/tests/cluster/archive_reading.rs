//! Reads archives through the API and with `bristlecone archive verify` and `export`. `sdk/python/test_archive.py` has
//! the cases for the `temporal` CLI and the SDK's replayer.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::api::{Api, NAMESPACE, execution};
use bristlecone_cluster_tests::node::{free_port, server_binary};
use bristlecone_cluster_tests::wait::until;
use bristlecone_cluster_tests::{Cluster, ObjectStore, archival, mode, scrape};
use bristlecone_proto::Message;
use bristlecone_proto::temporal::api::enums::v1::{ArchivalState, HistoryEventFilterType};
use bristlecone_proto::temporal::api::history::v1::{History, HistoryEvent};
use bristlecone_proto::temporal::api::namespace::v1::NamespaceConfig;
use bristlecone_proto::temporal::api::workflow::v1::WorkflowExecutionInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DeleteWorkflowExecutionRequest, GetWorkflowExecutionHistoryRequest, GetWorkflowExecutionHistoryResponse,
    GetWorkflowExecutionHistoryReverseRequest, ListArchivedWorkflowExecutionsRequest,
    ListArchivedWorkflowExecutionsResponse, UpdateNamespaceRequest,
};
use bristlecone_tier::tier;
use bytes::Bytes;
use tonic::{Code, Status};

use super::isolation::register;
use super::restore::files_with_extension;
use super::{assert_error, assert_success, json, stderr, stdout};

const LONG_RETENTION: Duration = Duration::from_secs(3_600);
/// A workflow id that must not become part of a path.
const HOSTILE_ID: &str = "../../-x/ü *";

#[tier(ci, idle)]
async fn histories_are_read_from_the_archive_after_retention() {
    let mut cluster = Cluster::unstarted("archived-histories", 1);
    let uri = archival::shared_directory(&mut cluster);
    let settings = directory(&uri).with_file_name("dynamic.yaml");
    fs::write(&settings, "{}").expect("write the settings");
    cluster
        .node(1)
        .flags
        .extend(["--dynamic-config".to_owned(), settings.display().to_string()]);
    archival::configure(&mut cluster, &uri);
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = Api::new(&cluster.addresses());
    archival::enable(&api, "", LONG_RETENTION).await;

    // The history spans several blocks. A reader starts on it while the run is open.
    let run_id = api
        .start(HOSTILE_ID, "W", "unpolled", &(), "once")
        .await
        .expect("started");
    for number in 0..8 {
        api.signal(HOSTILE_ID, "s", &"x".repeat(100_000), &number.to_string())
            .await
            .expect("signaled");
    }
    let request = history_request(HOSTILE_ID, &run_id);
    let following = GetWorkflowExecutionHistoryRequest {
        wait_new_event: true,
        ..request.clone()
    };
    let first_page = history_page(&api, following.clone()).await.expect("a live page");
    assert!(!first_page.archived);
    archival::terminate(&api, HOSTILE_ID, &run_id).await;
    let events = api.history(HOSTILE_ID, &run_id).await.expect("a live history");

    let deleted = history_request("deleted", &archival::close_run(&api, "deleted", &()).await);
    archival::wait_archived(&cluster, 1).await;
    delete(&api, &deleted).await;
    assert!(
        history_page(&api, deleted.clone())
            .await
            .expect("deletion leaves the archive alone")
            .archived
    );
    archival::set_retention(&api, archival::SHORT_RETENTION).await;
    archival::wait_purged(&api, HOSTILE_ID, &run_id).await;

    assert!(archived_events(&api, request.clone()).await == events);
    let resumed = GetWorkflowExecutionHistoryRequest {
        next_page_token: first_page.next_page_token,
        ..following
    };
    assert!(
        [
            first_page.history.unwrap_or_default().events,
            archived_events(&api, resumed).await
        ]
        .concat()
            == events
    );
    assert!(reversed_events(&api, &request).await.iter().eq(events.iter().rev()));
    let history_event_filter_type = HistoryEventFilterType::CloseEvent.into();
    let closing = GetWorkflowExecutionHistoryRequest {
        history_event_filter_type,
        ..request.clone()
    };
    assert_eq!(archived_events(&api, closing).await, events[events.len() - 1..]);

    assert_not_found_elsewhere(&api, &request).await;
    assert_failures_are_not_misses(&api, &directory(&uri), &deleted).await;

    let disabled = NamespaceConfig {
        history_archival_state: ArchivalState::Disabled.into(),
        ..Default::default()
    };
    archival::update(&api, disabled).await.expect("disabled");
    fs::write(&settings, "frontend.sendRawWorkflowHistory: [{value: true}]").expect("write the settings");
    until("raw history", || async {
        ensure!(
            !history_page(&api, request.clone()).await?.raw_history.is_empty(),
            "not yet raw"
        );
        Ok(())
    })
    .await;
    assert!(archived_events(&api, request.clone()).await == events);
    let off = ["History", "Visibility"].map(|part| format!("system.enableReadFrom{part}Archival: [{{value: false}}]"));
    fs::write(&settings, off.join("\n")).expect("write the settings");
    wait_for_code(&api, &request, Code::NotFound).await;
    assert_eq!(code(list_page(&api, "", Bytes::new()).await), Code::InvalidArgument);
}

#[tier(long, idle)]
async fn records_are_listed_and_the_archive_is_verified_and_exported() {
    let mut cluster = Cluster::unstarted("archived-records", 1);
    let uri = archival::shared_directory(&mut cluster);
    let histories = format!("{uri}-histories");
    let records = format!("{uri}-records");
    archival::configure(&mut cluster, &histories);
    cluster
        .node(1)
        .flags
        .extend(["--archival-allow".to_owned(), records.clone()]);
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = Api::new(&cluster.addresses());
    assert_eq!(code(list_page(&api, "", Bytes::new()).await), Code::InvalidArgument);
    let config = NamespaceConfig {
        history_archival_state: ArchivalState::Enabled.into(),
        visibility_archival_state: ArchivalState::Enabled.into(),
        visibility_archival_uri: records.clone(),
        ..NamespaceConfig::default()
    };
    until("archival to be enabled", || archival::update(&api, config.clone())).await;
    for id in (0..9).map(|number| format!("w{number}")).chain([HOSTILE_ID.to_owned()]) {
        archival::close_run(&api, &id, &id).await;
    }
    archival::wait_archived(&cluster, 1).await;
    let disabled = NamespaceConfig {
        visibility_archival_state: ArchivalState::Disabled.into(),
        ..Default::default()
    };
    archival::update(&api, disabled).await.expect("disabled");

    let middle = api.describe("w4").await.expect("described").close_time.expect("closed");
    let older = format!("CloseTime <= '{middle}' AND WorkflowId != 'w1'");
    for query in [
        "",
        "WorkflowId IN ('w2', 'w7')",
        "WorkflowId STARTS_WITH 'w' AND HistoryLength > 1",
        older.as_str(),
    ] {
        let mut live = api.list(query).await.expect("listed");
        live.sort_by_key(|info| {
            let close = info.close_time.expect("closed");
            let run = info.execution.clone().expect("a run");
            std::cmp::Reverse((close.seconds, close.nanos, run.run_id))
        });
        assert!(!live.is_empty(), "{query}");
        assert_eq!(listed(&api, query).await, live, "{query}");
    }
    let token = list_page(&api, "", Bytes::new()).await.expect("listed").next_page_token;
    assert_eq!(
        code(list_page(&api, "WorkflowId = 'w1'", token).await),
        Code::InvalidArgument
    );
    assert_eq!(
        code(list_page(&api, "ORDER BY StartTime", Bytes::new()).await),
        Code::InvalidArgument
    );

    let namespace_id = api.namespace_id().await.expect("described");
    cluster.kill_all();
    assert_verified_and_exported(&histories, &records, &namespace_id);
}

#[tier(long, idle)]
async fn an_encrypted_archive_is_readable_only_with_its_key() {
    let mut cluster = Cluster::unstarted("encrypted-archive", 1);
    let uri = archival::shared_directory(&mut cluster);
    let run = |arguments: &[&str]| {
        Command::new(server_binary())
            .args(arguments)
            .output()
            .expect("run the CLI")
    };
    let [key, other] = ["key", "other"].map(|name| directory(&uri).with_file_name(name).display().to_string());
    for file in [&key, &other] {
        assert_success(&run(&["backup", "generate-key", file]));
    }
    archival::configure(&mut cluster, &uri);
    let api = Api::new(&cluster.addresses());
    let mut requests = Vec::new();
    // The first run is archived before the node has a key.
    for id in ["readable-id", "secret-id"] {
        cluster.start_all();
        cluster.wait_healthy().await;
        archival::enable(&api, "", archival::SHORT_RETENTION).await;
        let run_id = archival::close_run(&api, id, &id).await;
        archival::wait_purged(&api, id, &run_id).await;
        requests.push(history_request(id, &run_id));
        for request in &requests {
            assert!(!archived_events(&api, request.clone()).await.is_empty());
        }
        assert_eq!(listed(&api, "").await.len(), requests.len());
        cluster.node(1).stop().await;
        if requests.len() == 1 {
            cluster.node(1).flags.push(format!("--archival-key-file={key}"));
        }
    }
    let objects = [
        files_with_extension(&directory(&uri), "history"),
        files_with_extension(&directory(&uri), "records"),
    ]
    .concat();
    let stored: String = objects
        .iter()
        .map(|path| fs::read(path).expect("read").escape_ascii().to_string())
        .collect();
    assert!(stored.contains("readable-id") && !stored.contains("secret-id"));
    let export = ["archive", "export", "--from", &uri, "-w", "secret-id"];
    assert_error(&run(&export), "there is no key file");
    assert_error(
        &run(&[&export[..], &["--key-file", &other]].concat()),
        "add that key to the file",
    );
    assert!(assert_success(&run(&[&export[..], &["--key-file", &key]].concat())).contains("secret-id"));
    assert_success(&run(&["archive", "verify", "--from", &uri, "--key-file", &key]));

    // A node that has lost its key keeps its runs, and says why.
    cluster.node(1).flags.retain(|flag| !flag.contains("archival-key-file"));
    cluster.start_all();
    cluster.wait_healthy().await;
    archival::close_run(&api, "later-id", &"later-id").await;
    until("the refusal to archive", || async {
        let output = run(&["archive", "status", "--address", &cluster.address(1)]);
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        if text.contains("--archival-key-file") {
            Ok(())
        } else {
            Err(text)
        }
    })
    .await;
}

#[tier(long, needs(minio))]
async fn a_large_history_is_paged_from_a_cloud_store() {
    read_from(&ObjectStore::s3().await, if mode::is_full() { 90 } else { 6 }).await;
}

#[tier(long, needs(azurite, seaweedfs))]
async fn a_large_history_is_paged_from_azure_and_gcs() {
    read_from(&ObjectStore::azure().await, 6).await;
    read_from(&ObjectStore::gcs().await, 6).await;
}

/// Archives a run with signals of 500 kB each, and reads it back, also while the store hangs.
async fn read_from(store: &ObjectStore, signals: usize) {
    const SIGNAL_BYTES: usize = 500_000;
    let mut cluster = Cluster::unstarted("archived-in-cloud", 1);
    let uri = store.uri("archive");
    let metrics_port = free_port();
    archival::configure(&mut cluster, &uri);
    store.configure(cluster.node(1));
    cluster
        .node(1)
        .flags
        .extend(["--metrics-port".to_owned(), metrics_port.to_string()]);
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = Api::new(&cluster.addresses());
    archival::enable(&api, "", archival::SHORT_RETENTION).await;
    let run_id = api.start("large", "W", "unpolled", &(), "once").await.expect("started");
    for number in 0..signals {
        let noise: String = (0..SIGNAL_BYTES / 16)
            .map(|_| format!("{:016x}", rand::random::<u64>()))
            .collect();
        api.signal("large", "s", &noise, &number.to_string())
            .await
            .expect("signaled");
    }
    let before_close = api.history("large", &run_id).await.expect("a live history");
    archival::terminate(&api, "large", &run_id).await;
    archival::wait_purged(&api, "large", &run_id).await;

    let request = history_request("large", &run_id);
    assert!(archived_events(&api, request.clone()).await.starts_with(&before_close));
    // The signals compress to half. The limit leaves room for retries, but not for the whole object on each page.
    let (scheme, _) = uri.split_once(':').expect("a URI");
    let series = format!("object_store_bytes{{scheme=\"{scheme}\",operation=\"get\"}}");
    let fetched = scrape::metric(metrics_port, &series).await.expect("a metric");
    assert!(
        fetched < (2 * signals * SIGNAL_BYTES) as f64,
        "{fetched} bytes were fetched"
    );
    for query in ["", "WorkflowId = 'large'"] {
        assert_eq!(listed(&api, query).await.len(), 1, "{query}");
    }
    let mut verify = Command::new(server_binary());
    verify
        .args(["archive", "verify", "--from", &uri, "-o", "json"])
        .envs(store.env());
    assert_eq!(
        json(&verify.output().expect("run the CLI"), 0)["namespaces"][0]["histories"],
        1
    );
    store.stop();
    assert_error(
        &verify.args(["--retry-for", "2s"]).output().expect("run the CLI"),
        "unavailable; retrying",
    );

    store.pause();
    wait_for_outage(&api, &request, "did not respond in time").await;
    let failures = scrape::metric(
        metrics_port,
        "archive_reads{operation=\"history\",outcome=\"unavailable\"}",
    )
    .await;
    assert!(failures >= Some(1.0), "{failures:?}");
}

/// A run is found only by its id, in its namespace, and by a caller that does not skip the archive.
async fn assert_not_found_elsewhere(api: &Api, request: &GetWorkflowExecutionHistoryRequest) {
    register(api, "other").await;
    let config = NamespaceConfig {
        history_archival_state: ArchivalState::Enabled.into(),
        ..Default::default()
    };
    let update = UpdateNamespaceRequest {
        namespace: "other".into(),
        config: Some(config),
        ..Default::default()
    };
    until("archival to the same URI", || {
        api.call(update.clone(), |mut client, request| async move {
            client.update_namespace(request).await
        })
    })
    .await;
    let foreign = GetWorkflowExecutionHistoryRequest {
        namespace: "other".into(),
        ..request.clone()
    };
    let skipping = GetWorkflowExecutionHistoryRequest {
        skip_archival: true,
        ..request.clone()
    };
    let unknown = history_request(HOSTILE_ID, "0198c0de-0000-7000-8000-000000000000");
    for missing in [foreign.clone(), skipping, unknown, history_request(HOSTILE_ID, "")] {
        assert_eq!(
            code(history_page(api, missing.clone()).await),
            Code::NotFound,
            "{missing:?}"
        );
    }
    let next_page_token = history_page(api, request.clone())
        .await
        .expect("archived")
        .next_page_token;
    let stolen = GetWorkflowExecutionHistoryRequest {
        next_page_token,
        ..foreign
    };
    assert_eq!(code(history_page(api, stolen).await), Code::InvalidArgument);
}

/// Takes the store away and damages its histories for a while.
async fn assert_failures_are_not_misses(api: &Api, root: &Path, request: &GetWorkflowExecutionHistoryRequest) {
    let live = history_request(
        "live",
        &api.start("live", "W", "unpolled", &(), "once").await.expect("started"),
    );
    let unmounted = root.with_extension("unmounted");
    fs::rename(root, &unmounted).expect("move the archive");
    wait_for_outage(api, request, "cannot read the archive").await;
    assert!(
        !history_page(api, live)
            .await
            .expect("the outage affects only archived runs")
            .archived
    );
    fs::rename(&unmounted, root).expect("move the archive back");

    let histories = files_with_extension(root, "history");
    flip_last_bytes(&histories);
    assert_eq!(code(history_page(api, request.clone()).await), Code::DataLoss);
    flip_last_bytes(&histories);
}

/// Runs the offline commands on an archive of ten runs, before and after it is damaged.
fn assert_verified_and_exported(histories: &str, records: &str, namespace_id: &str) {
    let archive = |arguments: &[&str]| -> Output {
        let mut command = Command::new(server_binary());
        command
            .arg("archive")
            .args(arguments)
            .args(["--from", histories, "--visibility-from", records]);
        command.env_remove("TEMPORAL_NAMESPACE").output().expect("run the CLI")
    };
    let counts = |exit_code| {
        let report = &json(&archive(&["verify", "-o", "json"]), exit_code)["namespaces"][0];
        assert_eq!(report["name"], NAMESPACE);
        ["histories", "corrupt", "missing"].map(|field| report[field].as_u64().expect("a count"))
    };
    assert_eq!(counts(0), [10, 0, 0]);
    assert_error(&archive(&["verify", "-n", "unknown"]), namespace_id);
    assert_error(&archive(&["export", "-w", "unknown"]), "no such run");
    let history = json(&archive(&["export", "-n", namespace_id, "-w", "w3"]), 0);
    assert_eq!(
        history["events"][0]["eventType"],
        "EVENT_TYPE_WORKFLOW_EXECUTION_STARTED"
    );

    let dir = directory(histories).with_file_name("export");
    let dir_flag = format!("--dir={}", dir.display());
    let printed = assert_success(&archive(&["export", "-w", HOSTILE_ID, &dir_flag]));
    let [file] = &files_with_extension(&dir, "json")[..] else {
        panic!("not one file: {printed}")
    };
    assert_eq!(
        (file.parent(), Path::new(printed.trim_end())),
        (Some(dir.as_path()), file.as_path())
    );
    assert_eq!(
        assert_success(&archive(&["export", "-q", "WorkflowId >= 'w6'", &dir_flag]))
            .lines()
            .count(),
        3
    );

    // One history is damaged, one is lost, and one is replaced by that of another run.
    let objects = files_with_extension(&directory(histories), "history");
    flip_last_bytes(&objects[..1]);
    fs::remove_file(&objects[1]).expect("remove an object");
    fs::copy(&objects[3], &objects[2]).expect("replace an object");
    let [intact, corrupt, missing] = counts(2);
    // A record can be in the archive twice.
    assert!(
        (intact, corrupt) == (7, 2) && missing >= 1,
        "{intact} {corrupt} {missing}"
    );
    assert!(stdout(&archive(&["verify"])).contains("it is the history of another run"));
    let partial = archive(&["export", "-q", "", &dir_flag]);
    assert_eq!(
        (partial.status.code(), stdout(&partial).lines().count()),
        (Some(2), 7),
        "{}",
        stderr(&partial)
    );
}

fn history_request(workflow_id: &str, run_id: &str) -> GetWorkflowExecutionHistoryRequest {
    GetWorkflowExecutionHistoryRequest {
        namespace: NAMESPACE.into(),
        execution: Some(execution(workflow_id, run_id)),
        maximum_page_size: 2,
        ..Default::default()
    }
}

async fn history_page(
    api: &Api,
    request: GetWorkflowExecutionHistoryRequest,
) -> Result<GetWorkflowExecutionHistoryResponse, Status> {
    api.call(request, |mut client, request| async move {
        client.get_workflow_execution_history(request).await
    })
    .await
}

/// Reads all remaining pages, each of which must come from the archive.
async fn archived_events(api: &Api, mut request: GetWorkflowExecutionHistoryRequest) -> Vec<HistoryEvent> {
    let mut events = Vec::new();
    loop {
        let page = history_page(api, request.clone()).await.expect("an archived page");
        assert!(page.archived);
        let raw = page
            .raw_history
            .into_iter()
            .map(|blob| History::decode(blob.data).expect("an encoded batch"));
        events.extend(page.history.into_iter().chain(raw).flat_map(|history| history.events));
        request.next_page_token = page.next_page_token;
        if request.next_page_token.is_empty() {
            return events;
        }
    }
}

async fn reversed_events(api: &Api, forward: &GetWorkflowExecutionHistoryRequest) -> Vec<HistoryEvent> {
    let mut request = GetWorkflowExecutionHistoryReverseRequest {
        namespace: forward.namespace.clone(),
        execution: forward.execution.clone(),
        maximum_page_size: forward.maximum_page_size,
        next_page_token: Bytes::new(),
    };
    let mut events = Vec::new();
    loop {
        let page = api.call(request.clone(), |mut client, request| async move {
            client.get_workflow_execution_history_reverse(request).await
        });
        let page = page.await.expect("an archived page");
        events.extend(page.history.unwrap_or_default().events);
        request.next_page_token = page.next_page_token;
        if request.next_page_token.is_empty() {
            return events;
        }
    }
}

async fn listed(api: &Api, query: &str) -> Vec<WorkflowExecutionInfo> {
    let mut executions = Vec::new();
    let mut token = Bytes::new();
    loop {
        let page = list_page(api, query, token).await.expect("listed");
        executions.extend(page.executions);
        token = page.next_page_token;
        if token.is_empty() {
            return executions;
        }
    }
}

async fn list_page(api: &Api, query: &str, token: Bytes) -> Result<ListArchivedWorkflowExecutionsResponse, Status> {
    let request = ListArchivedWorkflowExecutionsRequest {
        namespace: NAMESPACE.into(),
        page_size: 3,
        next_page_token: token,
        query: query.into(),
    };
    api.call(request, |mut client, request| async move {
        client.list_archived_workflow_executions(request).await
    })
    .await
}

/// Deletes a run, and waits until the cluster no longer has it.
async fn delete(api: &Api, run: &GetWorkflowExecutionHistoryRequest) {
    let request = DeleteWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_execution: run.execution.clone(),
    };
    let deleted = api.call(request, |mut client, request| async move {
        client.delete_workflow_execution(request).await
    });
    // A retry finds the run deleted.
    assert!(matches!(code(deleted.await), Code::Ok | Code::NotFound));
    let skipping = GetWorkflowExecutionHistoryRequest {
        skip_archival: true,
        ..run.clone()
    };
    wait_for_code(api, &skipping, Code::NotFound).await;
}

/// Waits for `UNAVAILABLE` with this message, which must come before the caller's deadline.
async fn wait_for_outage(api: &Api, request: &GetWorkflowExecutionHistoryRequest, message: &str) {
    let once = api.clone().with_timeouts(Duration::from_secs(1), Duration::ZERO);
    until("the outage to be reported", || async {
        let status = history_page(&once, request.clone())
            .await
            .expect_err("the store is gone");
        assert_ne!(status.code(), Code::NotFound);
        if status.code() == Code::Unavailable && status.message().contains(message) {
            Ok(())
        } else {
            Err(status)
        }
    })
    .await;
}

async fn wait_for_code(api: &Api, request: &GetWorkflowExecutionHistoryRequest, wanted: Code) {
    until(wanted.description(), || async {
        let code = code(history_page(api, request.clone()).await);
        if code == wanted { Ok(()) } else { Err(code) }
    })
    .await;
}

fn code<T>(outcome: Result<T, Status>) -> Code {
    outcome.err().map_or(Code::Ok, |status| status.code())
}

fn directory(uri: &str) -> PathBuf {
    uri.strip_prefix("file://").expect("the URI of a directory").into()
}

fn flip_last_bytes(paths: &[PathBuf]) {
    for path in paths {
        let mut bytes = fs::read(path).expect("read an object");
        *bytes.last_mut().expect("an object is not empty") ^= 0xff;
        fs::write(path, bytes).expect("write an object");
    }
}
