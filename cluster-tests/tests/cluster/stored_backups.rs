//! `bristlecone backup list`, `verify`, `prune` and `generate-key`, on the backups of a node that has stopped.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::node::server_binary;
use bristlecone_cluster_tests::wait::until;
use bristlecone_tier::tier;

use super::{assert_error, assert_success, json, stderr, stdout};

/// A directory of backups, and the key file that commands are given.
#[derive(Clone)]
struct Backups {
    dir: PathBuf,
    key_file: Option<PathBuf>,
}

#[tier(ci)]
async fn backups_are_listed_verified_and_pruned() {
    let mut cluster = Cluster::unstarted("stored-backups", 1);
    let home = cluster.node(1).dir.clone();
    let backups = Backups {
        dir: home.join("backups"),
        key_file: Some(home.join("backup.key")),
    };
    fs::create_dir_all(&backups.dir).expect("create the directory");
    let key_id = generate_key(&home.join("backup.key"));
    assert!(assert_success(&backups.run(&["list"])).contains("No backups"));
    assert_error(&backups.run(&["verify", "--all"]), "there are no backups");

    cluster.node(1).flags.extend([
        "--backup-key-file".into(),
        home.join("backup.key").display().to_string(),
    ]);
    take_backups(&mut cluster, &backups).await;
    let listed = json(&backups.run(&["list", "-o", "json"]), 0)["clusters"][0].take();
    let first = &listed["points"][0];
    let newest = &listed["latest"];
    assert_ne!(first["base"], newest["base"], "{listed}");
    assert!(
        listed["bases"][0]["key_id"] == key_id && listed["bases"][0]["state"] == "complete",
        "{listed}"
    );
    let text = |value: &serde_json::Value| value.as_str().expect("a string").to_owned();
    let first_id = text(&first["id"]);
    let newest_id = text(&newest["id"]);
    assert!(assert_success(&backups.run(&["list"])).contains(&first_id));
    let verified = json(&backups.run(&["verify", "--all", "-o", "json"]), 0);
    assert!(
        verified["restorable_points"].as_u64() >= Some(3) && verified["rows"].as_u64() > Some(0),
        "{verified}"
    );
    assert_error(&backups.run(&["verify", "--point", "yesterday"]), "backup list");

    wrong_keys_are_named(&backups, &home, &key_id);
    a_copy_works_and_needs_its_cluster_named(&backups, &home, &text(&listed["id"]));
    faults_are_named_and_stop_pruning(&backups, &text(&newest["base"]), &first_id);

    let stray = backups.dir.join(text(&listed["id"])).join("points").join("notes.txt");
    fs::write(&stray, "not a backup").expect("write a file");
    assert_eq!(
        json(&backups.run(&["prune", "--keep", "7d", "--yes", "-o", "json"]), 0)["points"],
        0
    );
    let before = backups.files("");
    assert!(assert_success(&backups.run(&["prune", "--keep", "0s", "--dry-run"])).contains("Would delete"));
    let unconfirmed = backups.run(&["prune", "--keep", "0s"]);
    assert_error(&unconfirmed, "add --yes");
    assert_error(&unconfirmed, &format!("  {first_id}, from "));
    assert_eq!(backups.files(""), before);
    let confirmed = backups.run(&["prune", "--keep", "0s", "--yes", "-o", "json"]);
    let pruned = json(&confirmed, 0);
    let preview = stderr(&confirmed);
    assert!(
        preview.contains(&format!("up to {} ", pruned["points"])) && preview.contains(&first_id),
        "{preview}"
    );
    assert_eq!(pruned["oldest_kept"], newest_id, "{pruned}");
    assert!(backups.files(&text(&first["base"])).is_empty() && stray.exists());
    assert_eq!(json(&backups.run(&["verify", "--all", "-o", "json"]), 0)["points"], 1);
}

/// Creates a key file, and returns the key's id.
fn generate_key(file: &Path) -> String {
    let generate = || {
        Command::new(server_binary())
            .args(["backup", "generate-key"])
            .arg(file)
            .output()
            .expect("run")
    };
    let said = assert_success(&generate());
    assert_eq!(
        fs::metadata(file).expect("the key file").permissions().mode() & 0o777,
        0o600
    );
    assert_error(&generate(), "does not exist");
    said.split_whitespace().nth(2).expect("the id").to_owned()
}

/// Takes a full backup, an incremental one and another full one, and stops the node.
async fn take_backups(cluster: &mut Cluster, backups: &Backups) {
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = Api::new(&cluster.addresses());
    let uri = backups.uri();
    for (number, extra) in [None, None, Some("--full")].into_iter().enumerate() {
        api.start(&format!("w-{number}"), "Stored", "unpolled", &number, "once")
            .await
            .expect("started");
        let arguments: Vec<&str> = ["run", "--to", &uri].into_iter().chain(extra).collect();
        until("a backup", || async {
            let output = cluster.command(1, "backup", &arguments);
            if output.status.success() { Ok(()) } else { Err(output) }
        })
        .await;
    }
    cluster.kill_all();
}

fn wrong_keys_are_named(backups: &Backups, home: &Path, key_id: &str) {
    let other = home.join("other.key");
    let both = home.join("both.key");
    generate_key(&other);
    for key_file in [None, Some(other.clone())] {
        let locked = Backups {
            key_file,
            ..backups.clone()
        };
        assert_error(&locked.run(&["verify"]), key_id);
        assert_error(&locked.run(&["prune", "--keep", "0s"]), key_id);
        assert_eq!(
            json(&locked.run(&["list", "-o", "json"]), 0)["clusters"][0]["bases"][0]["state"],
            "unchecked"
        );
    }
    let keys = [other, home.join("backup.key")].map(|file| fs::read_to_string(file).expect("read a key"));
    fs::write(&both, keys.concat()).expect("write the keys");
    assert_success(
        &Backups {
            key_file: Some(both),
            ..backups.clone()
        }
        .run(&["verify"]),
    );
}

fn a_copy_works_and_needs_its_cluster_named(backups: &Backups, home: &Path, cluster_id: &str) {
    let copy = Backups {
        dir: home.join("copy"),
        ..backups.clone()
    };
    fs::create_dir(&copy.dir).expect("create the directory");
    for name in [cluster_id, "renamed"] {
        let copied = Command::new("cp")
            .arg("-r")
            .arg(backups.dir.join(cluster_id))
            .arg(copy.dir.join(name))
            .status();
        assert!(copied.expect("run cp").success());
    }
    let ambiguous = copy.run(&["verify"]);
    assert_error(&ambiguous, "several clusters");
    assert_error(&ambiguous, &format!("{cluster_id}  newest point: 2"));
    assert_error(
        &Backups {
            dir: copy.dir.join(cluster_id),
            ..copy.clone()
        }
        .run(&["list"]),
        "leave the cluster id out",
    );
    assert_success(&copy.run(&["verify", "--cluster-id", cluster_id]));
    assert_eq!(copy.run(&["verify", "--cluster-id", "renamed"]).status.code(), Some(2));
}

/// Corrupts and then deletes the chunks of the newest base, and puts them back.
fn faults_are_named_and_stop_pruning(backups: &Backups, base_id: &str, older_point: &str) {
    // A repeated upload may have left chunks that the manifest does not use, so all of them are affected.
    let chunks: Vec<PathBuf> = backups
        .files(base_id)
        .into_iter()
        .filter(|path| is_chunk(path))
        .collect();
    let contents: Vec<Vec<u8>> = chunks
        .iter()
        .map(|chunk| fs::read(chunk).expect("read a chunk"))
        .collect();
    for (chunk, content) in chunks.iter().zip(&contents) {
        fs::write(chunk, content.iter().map(|byte| byte ^ 1).collect::<Vec<u8>>()).expect("corrupt the chunk");
    }
    let verified = backups.run(&["verify"]);
    assert_eq!(verified.status.code(), Some(2), "{verified:?}");
    assert!(
        stdout(&verified).matches(".chunk is corrupt").count() > 1,
        "{verified:?}"
    );
    assert_success(&backups.run(&["verify", "--point", older_point]));

    for chunk in &chunks {
        fs::remove_file(chunk).expect("delete the chunk");
    }
    let listed = json(&backups.run(&["list", "-o", "json"]), 2)["clusters"][0].take();
    assert_ne!(listed["latest"]["base"], base_id, "{listed}");
    let verified = json(&backups.run(&["verify", "--all", "-o", "json"]), 2);
    assert_eq!(verified["newest_restorable"], listed["latest"]["id"], "{verified}");
    let before = backups.files("");
    assert_error(&backups.run(&["prune", "--keep", "0s"]), "incomplete");
    assert_eq!(backups.files(""), before);
    for (chunk, content) in chunks.iter().zip(contents) {
        fs::write(chunk, content).expect("put the chunk back");
    }
}

fn is_chunk(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "chunk")
}

impl Backups {
    fn uri(&self) -> String {
        format!("file://{}", self.dir.display())
    }

    fn run(&self, arguments: &[&str]) -> Output {
        let mut command = Command::new(server_binary());
        command.arg("backup").args(arguments).args(["--from", &self.uri()]);
        command.envs(self.key_file.iter().map(|file| ("BRISTLECONE_BACKUP_KEY_FILE", file)));
        command.output().expect("run the CLI")
    }

    /// Returns the files whose path contains `part`, sorted.
    fn files(&self, part: &str) -> Vec<PathBuf> {
        let mut files = Vec::new();
        let mut dirs = vec![self.dir.clone()];
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(dir).expect("list a directory") {
                let path = entry.expect("an entry").path();
                if path.is_dir() {
                    dirs.push(path);
                } else {
                    files.push(path);
                }
            }
        }
        files.retain(|file| file.to_string_lossy().contains(part));
        files.sort();
        files
    }
}
