//! Tests of the file formats found in practice, and of the problems reported for each.

use serde_json::json;

use super::Severity::{Error, Note, Warning};
use super::*;

fn values(file: &File) -> Vec<Value> {
    file.entries.iter().map(|entry| entry.value.clone()).collect()
}

#[test]
fn valid_files_load_without_problems() {
    for (text, expected) in [
        ("", vec![]),
        ("# nothing\n", vec![]),
        ("---\n{}\n...\n", vec![]),
        ("limit.maxIDLength:\n# - value: 5\n", vec![]),
        (
            "limit.maxIDLength:\n  - value: 80_000\n    constraints: {}\n---\n",
            vec![json!(80_000)],
        ),
        (
            "LIMIT.MAXIDLENGTH:\r\n  - value: 255 # bytes\r\n    constraints:\r\n",
            vec![json!(255)],
        ),
        ("{\"frontend.rps\": [{\"value\": 5}]}", vec![json!(5)]),
        (
            "frontend.rps: [{value: 5, constraints: {namespace: ''}}]",
            vec![json!(5)],
        ),
        ("frontend.enableSchedules: [{value: 'false'}]", vec![json!("false")]),
        ("history.longPollExpirationInterval: [{value: 1us}]", vec![json!("1us")]),
        (
            "history.longPollExpirationInterval: [{value: 1d12h500ns}]",
            vec![json!("1d12h500ns")],
        ),
        ("worker.protectedNamespaces: [{value: [a, b]}]", vec![json!(["a", "b"])]),
        (
            "frontend.rps: &limit [{value: 7}]\nfrontend.namespaceRPS: *limit",
            vec![json!(7), json!(7)],
        ),
        (
            "frontend.namespaceRPS:\n- &a {value: 1, constraints: {Namespace: a}}\nlimit.blobSize.error:\n- <<: *a\n  value: 2",
            vec![json!(1), json!(2)],
        ),
        (
            "matching.priorityLevels: [{value: 3, constraints: {namespace: a, taskqueuename: q, taskType: TASK_QUEUE_TYPE_ACTIVITY}}]",
            vec![json!(3)],
        ),
    ] {
        let file = parse(text);
        assert_eq!((values(&file), file.problems), (expected, Vec::new()), "{text:?}");
    }
}

#[test]
fn each_problem_has_a_severity_and_a_line() {
    let cases = [
        (
            "limit.blobSiz.error: [{value: 1}]",
            Warning,
            0,
            "line 1: limit.blobSiz.error: unknown key, ignored: the nearest known key is limit.blobSize.error",
        ),
        (
            "\nfrontend.enableClientVersionCheck: [{value: true}]",
            Warning,
            0,
            "line 2: frontend.enableClientVersionCheck: unknown key, ignored: it belongs to an older",
        ),
        (
            "matching.rps: [{value: 5, constraints: {shardId: 1}}]",
            Note,
            0,
            "has no effect",
        ),
        (
            "frontend.enableExecuteMultiOperation: [{value: true}]",
            Note,
            0,
            "update-with-start is always on",
        ),
        (
            "frontend.activityAPIsEnabled: [{value: false}]",
            Warning,
            0,
            "cannot be turned off",
        ),
        (
            "callback.allowedAddresses: [{value: [{Pattern: '*'}]}]",
            Note,
            1,
            "applied as component.callbacks.allowedAddresses",
        ),
        (
            "component.callbacks.allowedAddresses: [{value: [{AllowInsecure: true}]}]",
            Warning,
            1,
            "without a Pattern",
        ),
        (
            "limit.blobSize.error: [{value: 3.145728e+06}]",
            Warning,
            1,
            "is read as 3145728;",
        ),
        ("frontend.rps: [{value: '900'}]", Warning, 1, "\"900\" is read as 900;"),
        (
            "history.defaultActivityRetryPolicy: [{value: {MaximumAttempts: 3, Jitter: 1}}]",
            Note,
            1,
            "field Jitter is ignored",
        ),
        (
            "limit.maxIDLength:\n- value: 5\n  comment: why",
            Warning,
            1,
            "line 3: limit.maxIDLength: field comment is ignored",
        ),
        (
            "limit.maxIDLength:\n- value: 5\n  value: 6",
            Warning,
            1,
            "line 2: limit.maxIDLength: field value is ignored",
        ),
        (
            "limit.maxIDLength:\n- value: 5\n- value: 6",
            Warning,
            1,
            "line 3: limit.maxIDLength: entry ignored: line 2 has",
        ),
        (
            "limit.maxIDLength: [{value: 5}]\nlimit.maxidlength: [{value: 6}]",
            Warning,
            1,
            "set again on line 2",
        ),
        (
            "limit.maxIDLength:\n- value: x",
            Warning,
            0,
            "line 2: limit.maxIDLength: entry ignored: \"x\" is not a whole number",
        ),
        (
            "limit.maxIDLength: [{value: 1.5}]",
            Warning,
            0,
            "1.5 is not a whole number",
        ),
        ("limit.maxIDLength: [{value: null}]", Warning, 0, "it has no value"),
        (
            "frontend.rps: [{value: 1, constraints: {namespace: a}}]",
            Warning,
            0,
            "takes no constraints",
        ),
        (
            "limit.blobSize.error: [{value: 1, constraints: {taskQueueName: q}}]",
            Warning,
            0,
            "only the namespace constraint",
        ),
        (
            "limit.blobSize.error: [{value: 1, constraints: {namespaceId: x}}]",
            Warning,
            0,
            "namespaceId does not apply",
        ),
        (
            "matching.priorityLevels: [{value: 1, constraints: {taskQueueName: q, taskType: 1}}]",
            Warning,
            0,
            "taskType needs",
        ),
        (
            "frontend.rps: [{value: 1}]\n---\nfrontend.rps: [{value: 2}]",
            Warning,
            1,
            "line 3: only the first YAML document",
        ),
        ("a: [", Error, 0, "invalid YAML"),
        ("- 1", Error, 0, "line 1: the file is not a mapping"),
        (
            "limit.maxIDLength: 5",
            Error,
            0,
            "line 1: limit.maxIDLength: expected a list",
        ),
        (
            "limit.maxIDLength:\n- 5",
            Error,
            0,
            "line 2: limit.maxIDLength: expected a mapping",
        ),
        (
            "limit.blobSize.error: [{value: 1, constraints: {namspace: a}}]",
            Error,
            0,
            "unknown constraint namspace",
        ),
        (
            "limit.blobSize.error: [{value: 1, constraints: {namespace: 5}}]",
            Error,
            0,
            "must be a string",
        ),
    ];
    for (text, severity, entries, message) in cases {
        let file = parse(text);
        let [problem] = file.problems.as_slice() else {
            panic!("{text:?}: {:?}", file.problems)
        };
        assert!(problem.to_string().contains(message), "{text:?}: {problem}");
        assert_eq!((problem.severity, file.entries.len()), (severity, entries), "{text:?}");
    }
}

#[test]
fn reports_all_problems_in_one_pass() {
    let file = parse("a.b: []\nlimit.maxIDLength: 5\nc.d: []\nfrontend.rps: [{value: 3}]\ne.f: []");
    let lines: Vec<_> = file.problems.iter().filter_map(|problem| problem.line).collect();
    assert_eq!((lines, values(&file)), (vec![1, 2, 3, 5], vec![json!(3)]));
}

#[test]
fn a_key_wins_over_its_alias() {
    let file = parse("frontend.maxCallbacksPerWorkflow: [{value: 1}]\nsystem.maxCallbacksPerWorkflow: [{value: 2}]");
    assert_eq!(values(&file), [json!(2)]);
    assert!(
        file.problems.iter().all(|problem| problem.severity == Note),
        "{:?}",
        file.problems
    );
}
