//! A node touches only its own files, and its file errors report the path and the actual cause.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::cluster::fetch_status;
use bristlecone_cluster_tests::needs;
use bristlecone_cluster_tests::node::{StartMode, free_port, server_binary};
use bristlecone_cluster_tests::wait::until;
use bristlecone_cluster_tests::{Cluster, Node};
use bristlecone_tier::tier;
use tonic::Code;

use super::{assert_error, assert_success};

const FOREIGN: &str = "not the node's";

/// Runs the node as `start-dev -f`, and waits until it serves.
pub(super) async fn start_dev(node: &mut Node) -> Api {
    node.start_command(node.dev_command(), |_| {})
        .expect("spawn the server");
    until("the API", || {
        assert!(node.is_running(), "{}", node.log());
        let address = node.location.api.clone();
        async move { fetch_status(&address).await }
    })
    .await;
    Api::new(std::slice::from_ref(&node.location.api))
}

fn plant(dir: &Path, names: &[&str]) -> Vec<PathBuf> {
    let write = |name: &&str| {
        let path = dir.join(name);
        fs::create_dir_all(path.parent().expect("in a directory")).expect("created");
        fs::write(&path, FOREIGN).expect("written");
        path
    };
    names.iter().map(write).collect()
}

#[track_caller]
fn assert_intact(paths: &[PathBuf]) {
    for path in paths {
        assert_eq!(
            fs::read_to_string(path).ok().as_deref(),
            Some(FOREIGN),
            "{}",
            path.display()
        );
    }
}

/// Starts a node with `command`, which must fail. Checks that the last log line names the path and the actual cause,
/// and does not suggest a different cause.
async fn assert_fails(node: &mut Node, command: Command, path: &Path, cause: &str) {
    node.start_command(command, |_| {}).expect("spawn the server");
    let status = node.wait_for_exit().await;
    let log = node.log();
    let last = log.lines().last().unwrap_or_default();
    let case = format!("{}: {last}", path.display());
    assert_eq!(status.code(), Some(1), "{case}");
    assert!(
        last.contains(&*path.to_string_lossy()) && last.contains(cause),
        "{case}"
    );
    for wrong in ["damaged", "orrupt", "another process", "cluster remove"] {
        assert!(!last.contains(wrong), "{case}");
    }
}

/// Returns a command that runs `command` under `wrapper`.
pub(super) fn wrapped(wrapper: &[&str], command: &Command) -> Command {
    let mut outer = Command::new(wrapper[0]);
    outer
        .args(&wrapper[1..])
        .arg(command.get_program())
        .args(command.get_args());
    outer
}

pub(super) fn assert_wrapper_works(need: &str, wrapper: &[&str]) {
    needs::assert_declared(need);
    let output = wrapped(wrapper, &Command::new("true")).output();
    assert!(
        output.as_ref().is_ok_and(|output| output.status.success()),
        "cannot run {wrapper:?}: {output:?}"
    );
}

#[tier(ci, idle)]
async fn foreign_files_survive_every_start() {
    let mut cluster = Cluster::unstarted("foreign", 1);
    let node = cluster.node(1);
    let data = node.data_dir();
    let mut foreign = plant(&node.dir, &["outside", "volume/lost+found/1"]);
    foreign.extend(plant(
        &data,
        &[
            "lost+found/1",
            "state/lost+found/1",
            "state/.snapshot/1",
            "ballast",
            "log.mark.new",
        ],
    ));
    foreign.extend(plant(
        &data,
        &[
            "snapshots/monday.tar",
            "snapshots/in-2024-05/a",
            "snapshots/cut-2-0/notes",
        ],
    ));
    let links = [
        ("log", "volume"),
        ("identity.new", "outside"),
        ("snapshots/in-2-1", "volume"),
    ];
    for (link, target) in links {
        symlink(node.dir.join(target), data.join(link)).expect("linked");
    }
    start_dev(node)
        .await
        .start("w", "W", "q", &(), "w")
        .await
        .expect("started");
    assert!(node.stop().await.success());
    assert_intact(&foreign);

    foreign.extend(plant(
        &data,
        &["log/config.new", "log/2024.new", "log/backup.seg", "state/notes.txt"],
    ));
    let markers = plant(&data, &["join", "founding"]);
    let leftovers = plant(&data, &["snapshots/in-2-7/000000.sst", "log/00000099.new"]);
    fs::remove_file(data.join("state/manifest.mark")).expect("removed");
    symlink(node.dir.join("outside"), data.join("state/manifest.mark")).expect("linked");
    start_dev(node).await.describe("w").await.expect("kept");
    assert!(node.stop().await.success());
    assert_intact(&foreign);
    assert_intact(&markers);
    assert!(!leftovers.iter().any(|path| path.exists()));

    for name in ["state/2024.log", "state/20240131.log", "state/1.sst"] {
        let mistakable = plant(&data, &[name]);
        assert_fails(node, node.dev_command(), &mistakable[0], "move it away").await;
        assert_intact(&mistakable);
        fs::remove_file(&mistakable[0]).expect("removed");
    }

    // Simulate a first start that crashed just before writing its identity.
    for name in ["identity", "join"] {
        fs::remove_file(data.join(name)).expect("removed");
    }
    fs::write(data.join("founding"), "").expect("written");
    assert_eq!(
        start_dev(node)
            .await
            .describe("w")
            .await
            .expect_err("a new cluster")
            .code(),
        Code::NotFound
    );
    assert_intact(&foreign);
    assert!(links.iter().all(|(link, _)| data.join(link).is_symlink()));
}

#[tier(ci, idle)]
async fn first_start_rejects_conflicting_files() {
    let mut cluster = Cluster::unstarted("shared", 1);
    let node = cluster.node(1);
    let cases: [(&[&str], &str); 6] = [
        (&["join"], "not created by a node"),
        (
            &["log/notes.txt", "founding", "snapshots/monday.tar"],
            "not created by a node",
        ),
        (&["state/terraform.tfstate", "join"], "not created by a node"),
        (&["log"], "Not a directory"),
        (&["state"], "Not a directory"),
        (&["snapshots"], "Not a directory"),
    ];
    for (number, (names, cause)) in cases.into_iter().enumerate() {
        node.set_data_dir(node.dir.join(number.to_string()));
        let foreign = plant(&node.data_dir(), names);
        assert_fails(node, node.dev_command(), &foreign[0], cause).await;
        assert_intact(&foreign);
    }
    let file = plant(&node.dir, &["file"]).remove(0);
    node.set_data_dir(file.join("data"));
    assert_fails(node, node.command(), &file, "Not a directory").await;
    let link = node.dir.join("link");
    symlink(node.dir.join("not-mounted"), &link).expect("linked");
    node.set_data_dir(link.clone());
    assert_fails(node, node.command(), &link, "No such file").await;
}

#[tier(long, idle, needs(file_permissions))]
async fn reports_missing_permission() {
    // Drop the capabilities that let root ignore file permissions.
    let capabilities = "-dac_override,-dac_read_search";
    let as_root = ["setpriv", "--bounding-set", capabilities, "--inh-caps", capabilities];
    let wrapper: &[&str] = if rustix::process::geteuid().is_root() {
        &as_root
    } else {
        &["env"]
    };
    assert_wrapper_works("file_permissions", wrapper);
    let mut cluster = Cluster::unstarted("permissions", 1);
    let node = cluster.node(1);
    let data = node.data_dir();
    let set_mode =
        |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode)).expect("the value is set");
    fs::create_dir_all(&data).expect("created");
    set_mode(&data, 0o555);
    assert_fails(node, wrapped(wrapper, &node.command()), &data, "Permission denied").await;
    set_mode(&data, 0o755);

    start_dev(node).await;
    assert!(node.stop().await.success());
    // Without --bootstrap, a node that overlooked its identity would wait to be joined.
    node.set_start_mode(StartMode::Unjoined);
    let in_state = |part: &str| {
        let mut paths = fs::read_dir(data.join("state"))
            .expect("listed")
            .map(|entry| entry.expect("listed").path());
        paths
            .find(|path| {
                path.file_name()
                    .is_some_and(|name| name.to_string_lossy().contains(part))
            })
            .expect(part)
    };
    let mut paths = vec![data.clone(), in_state("MANIFEST-"), in_state(".sst")];
    paths.extend(
        [
            "LOCK",
            "identity",
            "state",
            "state/CURRENT",
            "state/LOCK",
            "state/manifest.mark",
        ]
        .map(|n| data.join(n)),
    );
    paths.extend(["log", "log/00000001.seg", "log.mark", "snapshots"].map(|name| data.join(name)));
    for path in paths {
        set_mode(&path, 0);
        assert_fails(node, wrapped(wrapper, &node.command()), &path, "Permission denied").await;
        let remedy = format!("with mode 000. Run `chmod u+rwX {}`", path.display());
        assert!(node.log().contains(&remedy), "{remedy}: {}", node.log());
        set_mode(&path, 0o755);
    }
    start_dev(node).await;
}

#[tier(ci, idle, needs(root))]
async fn a_store_that_only_a_capability_reaches_is_left_intact() {
    let capability = "+dac_override";
    let wrapper = [
        "setpriv",
        "--reuid",
        "1234",
        "--inh-caps",
        capability,
        "--ambient-caps",
        capability,
    ];
    assert_wrapper_works("root", &wrapper);
    let mut cluster = Cluster::unstarted("capability", 1);
    let node = cluster.node(1);
    start_dev(node).await;
    assert!(node.stop().await.success());
    let data = node.data_dir();
    let current = node.data_dir().join("state/CURRENT");
    fs::set_permissions(&data, Permissions::from_mode(0o700)).expect("the mode is set");
    let before = fs::read(&current).expect("the store exists");
    assert_fails(node, wrapped(&wrapper, &node.command()), &current, "Permission denied").await;
    assert_eq!(fs::read(&current).expect("the store exists"), before);
    start_dev(node).await;
}

#[tier(ci, idle, needs(root))]
async fn reports_read_only_file_system() {
    let mut cluster = Cluster::unstarted("read-only", 1);
    let node = cluster.node(1);
    let data = node.data_dir();
    fs::create_dir_all(&data).expect("created");
    let script = r#"mount --bind -o ro "$0" "$0" && exec "$@""#;
    let wrapper = ["unshare", "--mount", "sh", "-c", script, data.to_str().expect("UTF-8")];
    assert_wrapper_works("root", &wrapper);
    assert_fails(node, wrapped(&wrapper, &node.command()), &data, "Read-only file system").await;
    assert!(node.log().contains(&format!("`ReadWritePaths={}`", data.display())));
}

#[tier(ci, idle)]
async fn counting_rows_changes_no_file() {
    let rows = |dir: &Path| {
        Command::new(server_binary())
            .args(["debug", "rows", "--data-dir"])
            .arg(dir)
            .output()
            .expect("run the command")
    };
    let files = |dir: &Path| {
        let entries = fs::read_dir(dir.join("state"))
            .expect("listed")
            .map(|entry| entry.expect("listed").path());
        let mut files: Vec<_> = entries.map(|path| (fs::read(&path).expect("read"), path)).collect();
        files.sort();
        files
    };
    let mut cluster = Cluster::unstarted("rows", 1);
    let node = cluster.node(1);
    let other = node.dir.join("other");
    plant(&other, &["state/notes.txt"]);
    assert_error(&rows(&other), "is not a Bristlecone data directory");
    assert_eq!(files(&other).len(), 1);

    start_dev(node).await;
    assert_error(&rows(&node.data_dir()), "another process uses");
    assert!(node.stop().await.success());
    let before = files(&node.data_dir());
    assert!(assert_success(&rows(&node.data_dir())).contains("namespaces"));
    assert!(files(&node.data_dir()) == before);
}

#[tier(ci, idle)]
fn cleaning_a_local_cluster_keeps_other_files() {
    let mut cluster = Cluster::unstarted("clean", 1);
    let dir = cluster.node(1).dir.clone();
    let foreign = plant(&dir, &["todo.txt", "notes/data/a", "n2/heap.prof"]);
    plant(&dir, &["n1/log", "n1/data/identity", "n2/log", "n2/data/identity"]);
    assert_success(&cluster_script(&dir).arg("clean").output().expect("the script runs"));
    assert_intact(&foreign);
    assert!(!dir.join("n1").exists() && !dir.join("n2/data").exists());
}

/// On a busy machine, the script can look at its child before that has executed the server.
#[tier(long, idle)]
fn a_local_node_that_is_slow_to_launch_is_not_reported_as_exited() {
    let mut cluster = Cluster::unstarted("slow-launch", 1);
    let dir = cluster.node(1).dir.clone();
    fs::create_dir_all(dir.join("n1")).expect("create the node's directory");
    let launcher = dir.join("launcher");
    fs::write(
        &launcher,
        format!("#!/bin/sh\nsleep 1\nexec '{}' \"$@\"\n", server_binary().display()),
    )
    .expect("write the launcher");
    fs::set_permissions(&launcher, Permissions::from_mode(0o755)).expect("make the launcher executable");
    let mut start = cluster_script(&dir);
    start
        .args(["start", "1"])
        .env("BRISTLECONE_BIN", &launcher)
        .env("BRISTLECONE_FIRST_PORT", free_port().to_string());
    let started = start.output().expect("the script runs");
    assert_success(
        &cluster_script(&dir)
            .args(["kill", "1"])
            .output()
            .expect("the script runs"),
    );
    assert_success(&started);
}

fn cluster_script(dir: &Path) -> Command {
    let mut script = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/cluster"));
    script.env("BRISTLECONE_CLUSTER_DIR", dir);
    script
}
