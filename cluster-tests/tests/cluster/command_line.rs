//! The command line's errors and hints, and the precedence of flags over variables.

use std::process::{Command, Output};

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::node::server_binary;
use bristlecone_cluster_tests::wait::until;
use bristlecone_tier::tier;
use serde_json::Value;

use super::{assert_error, assert_success, stderr};

fn run(line: &str, variables: &[(&str, &str)]) -> Output {
    let mut command = Command::new(server_binary());
    command
        .args(line.split(' '))
        .env_clear()
        .envs(variables.iter().copied())
        .output()
        .expect("run the command")
}

#[tier(ci, idle)]
fn an_unknown_command_names_the_right_one() {
    assert_error(&run("workflow list", &[]), "`temporal workflow list`");
    assert_error(&run("status", &[]), "`bristlecone cluster status`");
    assert!(assert_success(&run("--help", &[])).contains("`temporal`"));
}

#[tier(ci, idle)]
fn errors_are_json_if_the_output_is() {
    for (line, expected) in [
        (
            "cluster status -o json --address 127.0.0.1:1",
            "cannot connect to any node",
        ),
        ("cluster status -o json --nonsense", "unexpected argument '--nonsense'"),
        ("cluster drain --output=json", "<NODE>"),
        ("namespace create -o json", "`temporal operator namespace create`"),
    ] {
        let output = run(line, &[]);
        assert_eq!((output.status.code(), output.stdout.len()), (Some(1), 0), "{line}");
        let document: Value = serde_json::from_slice(&output.stderr).expect(line);
        assert!(
            document["error"].as_str().is_some_and(|error| error.contains(expected)),
            "{document}"
        );
    }
}

#[tier(ci, idle)]
fn a_flag_overrides_the_variable_of_its_alternative() {
    let key = ("TEMPORAL_API_KEY", "key");
    let key_file = ("BRISTLECONE_API_KEY_FILE", "missing");
    assert_error(
        &run("auth whoami --api-key-file missing", &[key]),
        "cannot read missing",
    );
    assert_error(
        &run(
            "auth whoami --api-key key --tls=false --address 127.0.0.1:1",
            &[key_file],
        ),
        "cannot connect",
    );
    assert_error(&run("auth whoami", &[key, key_file]), "cannot be used together");

    let validate = "config validate --set limit.maxIDLength=500";
    let port = ("BRISTLECONE_HTTP_PORT", "7243");
    let no_http = ("BRISTLECONE_NO_HTTP", "true");
    assert_success(&run(&format!("{validate} --no-http"), &[port]));
    assert_success(&run(&format!("{validate} --http-port 7243"), &[no_http]));
    assert_error(&run(validate, &[port, no_http]), "the configuration is invalid");
}

#[tier(ci, idle)]
async fn a_limit_on_an_unused_name_gets_a_warning() {
    let cluster = Cluster::start("unused-limit", 1).await;
    Api::new(&cluster.addresses())
        .start("w", "Export", "exports", &(), "w")
        .await
        .expect("started");
    let warns = |noun: &str, flag: &str| {
        let output = cluster.command(1, noun, &["limit", "set", flag, "--max=5"]);
        assert_success(&output);
        stderr(&output).contains("check the spelling")
    };
    // The lookup is best effort, and can time out just after the start.
    for (noun, flag) in [("workflow", "--type=Ex'prot"), ("task-queue", "--task-queue=export")] {
        until(flag, || async { warns(noun, flag).then_some(()).ok_or("no warning") }).await;
    }
    assert!(!warns("workflow", "--all-types") && !warns("workflow", "--type=Export"));
    assert!(!warns("task-queue", "--task-queue=exports"));
}

#[tier(ci, idle)]
async fn the_keys_that_sdks_set_cause_no_warning() {
    let mut cluster = Cluster::unstarted("sdk-keys", 1);
    let node = cluster.node(1);
    std::fs::create_dir_all(&node.dir).expect("created");
    let keys = [
        "frontend.enableServerVersionCheck=false",
        "admin.enableListHistoryTasks=true",
    ];
    node.flags = keys.map(|key| format!("--dynamic-config-value={key}")).into();
    node.start_command(node.dev_command(), |_| {})
        .expect("spawn the server");
    node.wait_for_log("admin.enableListHistoryTasks").await;
    assert!(!node.log().contains("enableServerVersionCheck"), "{}", node.log());
}
