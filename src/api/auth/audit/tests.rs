//! Tests of the audit log's limits.

use bristlecone_runtime::SystemClock;
use serde_json::Value;

use super::*;
use crate::auth::{Guard, Method, Origin, Requirement};

const METHOD: Method = Method {
    service: "Admin",
    name: "DrainNode",
    requirement: Requirement::ClusterAdmin,
    narrow_role: None,
    audit: crate::auth::Audit::Always,
};

fn open(path: &Path) -> AuditLog {
    let destination = AuditDestination {
        path: path.to_owned(),
        bytes_max: None,
        is_also_logged: false,
    };
    AuditLog::open(Some(&destination), Arc::new(SystemClock)).expect("the file opens")
}

fn event<'a>(outcome: Outcome, claims: Option<&'a Claims>, namespace: &'a str) -> Event<'a> {
    Event {
        outcome,
        call: u64::from(outcome != Outcome::Denied),
        service: METHOD.service,
        method: METHOD.name,
        claims,
        remote: None,
        namespace,
        ids: &[],
        reason: "",
    }
}

/// Waits until `is_done`. A flush alone may time out on a busy machine.
async fn flush_until(log: &AuditLog, is_done: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !is_done() {
        assert!(Instant::now() < deadline, "the records were not written");
        log.flush().await;
    }
}

#[tokio::test]
async fn a_flood_of_denials_is_bounded_and_displaces_nothing() {
    const FLOOD: u64 = 20_000;
    let file = tempfile::NamedTempFile::new().expect("a file");
    let log = open(file.path());
    let claims = Claims::default();
    for _ in 0..FLOOD {
        log.record(&event(Outcome::Denied, None, "flood"));
    }
    log.record(&event(Outcome::Denied, Some(&claims), &"\n\"é".repeat(1 << 20)));
    log.record(&event(Outcome::Ok, Some(&claims), "last"));
    let read = || std::fs::read_to_string(file.path()).expect("readable");
    flush_until(&log, || read().contains("last") && read().ends_with('\n')).await;

    let text = read();
    assert!(text.lines().all(|line| line.len() < 1_000));
    let records: Vec<Value> = text
        .lines()
        .map(|line| serde_json::from_str(line).expect("JSON"))
        .collect();
    let dropped: u64 = records
        .iter()
        .filter_map(|record| record["dropped_before"].as_u64())
        .sum();
    assert!(dropped > FLOOD / 2);
    assert_eq!(records.len() as u64 + dropped, FLOOD + 2);
    assert!(
        records[records.len() - 2]["namespace"]
            .as_str()
            .is_some_and(|name| name.ends_with('…'))
    );
}

#[tokio::test]
async fn a_large_file_takes_only_administrative_records() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    file.as_file()
        .set_len(file::DENIALS_FILE_BYTES_MAX)
        .expect("a sparse file");
    let log = open(file.path());
    log.record(&event(Outcome::Denied, None, ""));
    flush_until(&log, || log.dropped.0.load(Ordering::Relaxed) == 1).await;
    log.record(&event(Outcome::Ok, None, ""));
    flush_until(&log, || {
        file.as_file().metadata().expect("it exists").len() > file::DENIALS_FILE_BYTES_MAX
    })
    .await;
}

#[tokio::test]
async fn a_call_that_is_dropped_is_recorded_as_interrupted() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let guard = Arc::new(Guard {
        audit: Some(Arc::new(open(file.path()))),
        ..Guard::default()
    });
    let caller = guard
        .admit(METHOD, Origin::default())
        .await
        .expect("allowed")
        .expect("the call is audited");
    caller.begin("", Vec::new()).await.expect("written");
    assert!(
        std::fs::read_to_string(file.path())
            .expect("readable")
            .contains("\"started\"")
    );
    drop(caller);
    let is_recorded = || {
        std::fs::read_to_string(file.path())
            .expect("readable")
            .contains("\"interrupted\"")
    };
    flush_until(guard.audit.as_ref().expect("it was set"), is_recorded).await;
}

#[tokio::test(start_paused = true)]
async fn a_tenant_is_throttled_by_itself() {
    let log = AuditLog::open(None, Arc::new(SystemClock)).expect("no file");
    let begin = |tenant| log.begin(event(Outcome::Started, None, ""), tenant);
    let mut flood = std::pin::pin!(futures::future::join_all((0..5_000).map(|_| begin(Some(1)))));
    assert!(futures::poll!(&mut flood).is_pending());
    let began = Instant::now();
    for tenant in [Some(2), None] {
        begin(tenant).await.expect("admitted");
    }
    assert_eq!(began.elapsed(), Duration::ZERO);
    let admitted = flood.await.iter().filter(|outcome| outcome.is_ok()).count();
    assert!((1_000..2_000).contains(&admitted), "{admitted}");
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_call_fails_if_it_cannot_be_recorded() {
    let log = open(Path::new("/dev/full"));
    let rejection = log
        .begin(event(Outcome::Started, None, ""), None)
        .await
        .expect_err("the disk is full");
    assert_eq!(rejection.code, code::UNAVAILABLE);
}
