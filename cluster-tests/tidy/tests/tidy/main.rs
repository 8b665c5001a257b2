//! Source tree rules that the compiler does not check.

mod errors;
mod idioms;
mod versions;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A hard limit. Most files should be far shorter, with one operation per file.
const LINES_MAX: usize = 1000;

/// The allowed top-level entries, apart from dot files.
const TOP: [&str; 16] = [
    "ARCHITECTURE.md",
    "CHANGELOG.md",
    "Cargo.lock",
    "Cargo.toml",
    "LICENSE-APACHE",
    "LICENSE-MIT",
    "README.md",
    "cluster-tests",
    "clippy.toml",
    "docs",
    "proto",
    "raft",
    "rustfmt.toml",
    "scripts",
    "src",
    "storage",
];

/// The directories of the crates. Each may depend only on those before it.
const CRATES: &[&str] = &[
    "cluster-tests/tidy",
    "cluster-tests/tier",
    "cluster-tests/xtask",
    "src/runtime",
    "proto/api",
    "proto/raft",
    "proto",
    "storage",
    "raft",
    // The harness runs the server's binary instead of linking its crates, so edits to them do not recompile it.
    "cluster-tests",
    "src/base",
    "src/machine",
    "src/config",
    "src/query",
    "src/transport",
    "src/objects",
    "src/engine",
    "src/backup",
    "src/archive",
    "src/migrate",
    "src/workflow-restore",
    "src/diagnostics",
    "src/api",
    "src/node",
    "src/cli",
    "",
    "cluster-tests/aged",
    "cluster-tests/sim",
    "cluster-tests/suites",
];

/// The modules of the two largest crates. Each may use only those before it.
const LAYERS: [(&str, &[&str]); 2] = [
    (
        "src/engine/",
        &[
            "put_row",
            "nexus",
            "metadata",
            "loader",
            "visibility",
            "matching",
            "shard",
            "routing",
            "migration",
        ],
    ),
    (
        "src/api/",
        &["auth", "connection", "frontend", "grpc", "http", "console"],
    ),
];

/// External libraries, and the directory of the one crate that may depend on each.
const TECHNOLOGIES: [(&str, &str); 3] = [
    ("rocksdb", "storage"),
    ("openraft", "raft"),
    ("object_store", "src/objects"),
];

/// The state machine's allowed dependencies. None gives it a clock, files, threads or randomness.
const MACHINE: [&str; 9] = [
    "bristlecone-proto",
    "bytes",
    "jiff",
    "prost",
    "prost-types",
    "serde",
    "serde_json",
    "url",
    "farmhash",
];

/// The source files that call fsync. Before you add one, write a test that fails when its sync is removed.
const FILES_THAT_SYNC: &[&str] = &[
    "raft/src/snapshot.rs",
    "src/api/auth/audit/file.rs",
    "src/cli/backup/generate_key.rs",
    "src/cli/cert/write.rs",
    "src/cli/doctor/bundle.rs",
    "src/diagnostics/doctor/disk.rs",
    "src/node/identity/mod.rs",
    "src/node/recovery/repair/store_files.rs",
    "src/node/recovery/standby/journal.rs",
    "src/objects/directory.rs",
    "storage/src/log/files.rs",
    "storage/src/log/recover.rs",
    "storage/src/log/sync_watermark.rs",
    "storage/src/log/writer.rs",
    "storage/src/state/rocks/integrity.rs",
    "storage/src/vfs/real.rs",
];

/// The server's files that use a plain semaphore, each with the reason why no tenant can delay another there.
const FILES_WITH_SEMAPHORES: &[(&str, &str)] = &[
    ("raft/src/snapshot.rs", "snapshots between nodes"),
    ("raft/src/snapshot_send.rs", "snapshots between nodes"),
    (
        "src/api/auth/audit/file.rs",
        "nobody waits, and each tenant's denials and sign-ins are throttled first",
    ),
    ("src/api/auth/authn/fetch.rs", "threads for the operator's files"),
    ("src/api/auth/authn/key_source.rs", "threads for the operator's files"),
    ("src/api/auth/authn/sso.rs", "threads for the operator's files"),
    ("src/backup/agent/uploads.rs", "backups of whole shards"),
    ("src/base/config_file.rs", "threads for the operator's files"),
    ("src/base/tls/reload.rs", "threads for the operator's files"),
    ("src/config/reload.rs", "threads for the operator's files"),
    ("src/migrate/export.rs", "each export of a namespace has its own"),
    ("src/migrate/export/runs.rs", "each export of a namespace has its own"),
    ("src/node/metrics/mod.rs", "the thread that samples the storage"),
    ("src/node/startup/restart_check.rs", "threads for the operator's files"),
    (
        "src/objects/directory.rs",
        "its calls have passed the store's fair queue",
    ),
    (
        "src/runtime/blocking.rs",
        "tenants' reads have passed a fair queue, and only a hung disk fills the pool",
    ),
    ("src/transport/relay.rs", "connections between nodes"),
];

/// The server's files that use tokio's pool for blocking work, each with the reason why a hung disk cannot fill it.
const FILES_WITH_TOKIOS_POOL: &[(&str, &str)] = &[
    (
        "src/node/jobs/outbound/http/system.rs",
        "CA files and lookups, on a limited number of threads",
    ),
    ("src/runtime/blocking.rs", "a pool of its own"),
    ("src/runtime/tasks.rs", "work that needs no disk"),
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .expect("a member of the workspace")
        .to_path_buf()
}

/// Returns the relative and absolute path of every file in the tree.
fn files() -> Vec<(String, PathBuf)> {
    let mut found = Vec::new();
    let mut dirs = vec![root()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).expect("readable") {
            let path = entry.expect("readable").path();
            let name = path.file_name().expect("named").to_string_lossy().into_owned();
            if ["target", ".git", ".cluster", "node_modules", "__pycache__"].contains(&name.as_str()) {
                continue;
            }
            if path.is_dir() {
                dirs.push(path);
            } else {
                let relative = path
                    .strip_prefix(root())
                    .expect("the path is under the root")
                    .to_string_lossy()
                    .into_owned();
                found.push((relative, path));
            }
        }
    }
    assert!(found.len() > 100, "the tree was not found");
    found.sort();
    found
}

/// Returns the relative path and content of every text file.
fn texts() -> Vec<(String, String)> {
    let texts = files()
        .into_iter()
        .filter_map(|(name, path)| Some((name, fs::read_to_string(path).ok()?)));
    texts.collect()
}

fn sources() -> Vec<(String, String)> {
    texts().into_iter().filter(|(name, _)| name.ends_with(".rs")).collect()
}

/// Returns the text of a file in the tree, which is empty if the file cannot be read.
fn read(name: &str) -> String {
    fs::read_to_string(root().join(name)).unwrap_or_default()
}

#[track_caller]
fn assert_none(found: Vec<String>) {
    assert!(found.is_empty(), "\n{}", found.join("\n"));
}

#[test]
fn every_file_has_a_module_doc() {
    assert_none(
        sources()
            .into_iter()
            .filter(|(_, text)| !text.starts_with("//! "))
            .map(|(name, _)| name)
            .collect(),
    );
}

/// Support bundles hold each warning's message up to its first placeholder (`src/diagnostics/doctor/warnings.rs`).
#[test]
fn warnings_begin_with_literal_text() {
    let begins_with_placeholder = |call: &str| {
        let arguments = call.split(");").next().unwrap_or_default();
        arguments.starts_with("\"{") || arguments.contains(" \"{")
    };
    let has_one = |text: &str| {
        ["warn!(", "error!("]
            .iter()
            .any(|name| text.split(name).skip(1).any(begins_with_placeholder))
    };
    let server = sources()
        .into_iter()
        .filter(|(name, _)| !name.starts_with("cluster-tests/"));
    assert_none(server.filter(|(_, text)| has_one(text)).map(|(name, _)| name).collect());
}

/// No test runs the benchmarks' scripts, and shellcheck takes an unknown function for a program.
#[test]
fn scripts_call_only_defined_functions() {
    let is_function = |word: &&str| {
        word.contains('_')
            && word
                .chars()
                .all(|character| character.is_ascii_lowercase() || character == '_')
    };
    let mut undefined = Vec::new();
    for (name, _) in files().into_iter().filter(|(name, _)| name.starts_with("scripts/")) {
        let text = read(&name);
        if !text.starts_with("#!/usr/bin/env bash") {
            continue;
        }
        let needs = if text.contains("/needs.sh\"") {
            read("scripts/needs.sh")
        } else {
            String::new()
        };
        let known = [text.clone(), read("scripts/lib.sh"), needs].concat();
        let commands = text
            .lines()
            .flat_map(|line| line.split(" && "))
            .flat_map(|part| part.split(" || "));
        let called = commands
            .filter_map(|command| command.split_whitespace().next())
            .filter(is_function);
        undefined.extend(
            called
                .filter(|function| !known.contains(&format!("{function}() ")))
                .map(|function| format!("{name}: {function}")),
        );
    }
    assert_none(undefined);
}

#[test]
fn no_file_exceeds_the_line_limit() {
    let long = sources()
        .into_iter()
        .filter(|(_, text)| text.lines().count() > LINES_MAX);
    assert_none(
        long.map(|(name, text)| format!("{name}: {} lines", text.lines().count()))
            .collect(),
    );
}

#[test]
fn top_level_has_only_known_entries() {
    let mut unknown = BTreeSet::new();
    for entry in fs::read_dir(root()).expect("readable") {
        let name = entry.expect("readable").file_name().to_string_lossy().into_owned();
        if !name.starts_with('.') && name != "target" && !TOP.contains(&name.as_str()) {
            unknown.insert(name);
        }
    }
    assert_none(unknown.into_iter().collect());
}

/// Returns a crate's `[dependencies]`, plus its dev and build dependencies if `all` is set.
fn dependencies(dir: &str, all: bool) -> Vec<String> {
    let manifest = fs::read_to_string(root().join(dir).join("Cargo.toml")).expect("a manifest");
    let mut names = Vec::new();
    let mut counts = false;
    for line in manifest.lines() {
        if let Some(table) = line.strip_prefix('[') {
            counts = table == "dependencies]" || (all && table.ends_with("-dependencies]"));
        } else if counts && let Some(end) = line.find(['.', ' ', '=']) {
            names.push(line.split_at(end).0.to_string());
        }
    }
    names
}

#[test]
fn dependencies_point_one_way() {
    let name_of = |dir: &&str| {
        let manifest = fs::read_to_string(root().join(dir).join("Cargo.toml")).expect("a manifest");
        let package = manifest.split_once("[package]\nname = \"").expect("a package").1;
        package.split('"').next().unwrap_or_default().to_owned()
    };
    let names: Vec<String> = CRATES.iter().map(name_of).collect();
    let mut wrong = Vec::new();
    for (position, dir) in CRATES.iter().enumerate() {
        let later = dependencies(dir, true)
            .into_iter()
            .filter(|used| names[position..].contains(used));
        wrong.extend(later.map(|used| format!("{dir} depends on {used}")));
    }
    assert_none(wrong);
}

#[test]
fn libraries_are_confined_to_their_crates() {
    let mut wrong = Vec::new();
    for (technology, allowed) in TECHNOLOGIES {
        for dir in CRATES.iter().filter(|dir| **dir != allowed) {
            let used = dependencies(dir, true)
                .into_iter()
                .filter(|used| used.split('-').next() == Some(technology));
            wrong.extend(used.map(|used| format!("{dir} depends on {used}")));
        }
    }
    assert_none(wrong);
}

#[test]
fn state_machine_is_pure() {
    let used = dependencies("src/machine", false)
        .into_iter()
        .filter(|used| !MACHINE.contains(&used.as_str()));
    assert_none(used.map(|used| format!("the core depends on {used}")).collect());
    let core = fs::read_to_string(root().join("src/machine/lib.rs")).expect("the core");
    assert!(core.contains("#![no_std]"));
    let std = sources().into_iter().filter(|(name, text)| {
        name.starts_with("src/machine/") && !name.contains("/tests/") && text.contains("extern crate std")
    });
    assert_none(std.map(|(name, _)| name).collect());
}

/// The list of HTTP routes equals the annotations in the API's sources. `BRISTLECONE_REWRITE=1` regenerates it.
#[test]
fn http_routes_are_those_of_the_api() {
    let api = source_of("temporalio-protos").join("protos/api_upstream/temporal/api");
    let mut expected = String::new();
    let mut rpc = String::new();
    let mut bodies = 0;
    for service in ["workflowservice", "operatorservice"] {
        let source = fs::read_to_string(api.join(service).join("v1/service.proto")).expect("the service's source");
        for (key, value) in source.lines().filter_map(|line| line.trim().split_once(' ')) {
            match key {
                "rpc" => rpc = value.chars().take_while(char::is_ascii_alphanumeric).collect(),
                "body:" => bodies += usize::from(value == r#""*""#),
                "get:" | "post:" | "delete:" | "put:" | "patch:" => {
                    let method = key.trim_end_matches(':').to_uppercase();
                    expected.extend([&rpc, " ", &method, " ", value.split('"').nth(1).expect("a path"), "\n"]);
                }
                _ => {}
            }
        }
    }
    assert_eq!(
        bodies,
        expected.matches(" POST ").count(),
        "the server assumes that each POST has the whole request"
    );
    let path = root().join("src/api/http/routes.txt");
    if std::env::var_os("BRISTLECONE_REWRITE").is_some() {
        fs::write(&path, &expected).expect("the list is writable");
    }
    assert!(
        fs::read_to_string(path).is_ok_and(|list| list == expected),
        "out of date; set BRISTLECONE_REWRITE=1"
    );
}

/// Returns the directory to which Cargo has unpacked the locked version of a package from a registry.
fn source_of(package: &str) -> PathBuf {
    let lock = fs::read_to_string(root().join("Cargo.lock")).expect("Cargo.lock is readable");
    let entry = lock
        .split_once(&format!("name = \"{package}\"\nversion = \""))
        .expect("a locked package")
        .1;
    let name = format!("{package}-{}", entry.split('"').next().unwrap_or_default());
    let home = std::env::var_os("CARGO_HOME")
        .map(PathBuf::from)
        .or_else(|| Some(std::env::home_dir()?.join(".cargo")));
    let registries = home.expect("a home directory").join("registry/src");
    let find = || {
        fs::read_dir(&registries)
            .ok()?
            .flatten()
            .map(|registry| registry.path().join(&name))
            .find(|path| path.is_dir())
    };
    find().unwrap_or_else(|| {
        // Building this test downloads nothing, so the package is missing until the server has been built.
        let fetched = Command::new(env!("CARGO"))
            .args(["fetch", "--locked"])
            .current_dir(root())
            .status();
        assert!(fetched.expect("run cargo").success(), "cannot download {name}");
        find().expect("it is unpacked")
    })
}

/// Authorization takes a `Method`, so a call that has none from the table cannot be served.
#[test]
fn calls_are_declared_only_in_the_table() {
    let is_exempt = |name: &str| name.starts_with("src/api/frontend/rpcs") || name.ends_with("tests.rs");
    let declares = |text: &str| {
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        text.contains("Method { service") || text.contains("= Method {")
    };
    let found = sources()
        .into_iter()
        .filter(|(name, text)| name.starts_with("src/") && !is_exempt(name) && declares(text));
    assert_none(found.map(|(name, _)| name).collect());
}

#[test]
fn no_placeholders_or_disabled_tests() {
    let marks = [
        concat!("to", "do!("),
        concat!("unimple", "mented!("),
        concat!("FIX", "ME"),
        concat!("XX", "X"),
    ];
    let skips = [concat!("#[ig", "nore"), concat!("pytest.mark.", "skip")];
    let mut found = Vec::new();
    for (name, text) in texts().into_iter().filter(|(name, _)| !is_lock(name)) {
        let left = marks.iter().chain(&skips).filter(|mark| text.contains(*mark));
        found.extend(left.map(|mark| format!("{name}: {mark}")));
    }
    assert_none(found);
}

/// A plain test is in the quick tier and has no needs, which is wrong for a test that starts servers.
#[test]
fn process_tests_declare_their_tier() {
    let mut found = Vec::new();
    for (name, text) in sources()
        .into_iter()
        .filter(|(name, _)| name.starts_with("cluster-tests/tests/"))
    {
        let is_plain = |line: &&str| {
            ["#[test]", "#[tokio::test"]
                .iter()
                .any(|prefix| line.trim_start().starts_with(prefix))
        };
        found.extend(
            text.lines()
                .filter(is_plain)
                .map(|line| format!("{name}: use #[tier] instead of {line}")),
        );
    }
    assert_none(found);
}

#[test]
fn every_unit_bug_has_a_test_that_must_detect_it() {
    let sources = sources();
    let detected: BTreeSet<&str> = sources
        .iter()
        .flat_map(|(_, text)| text.split("must_detect!(").skip(1))
        .filter_map(|call| call.split_once(')'))
        .flat_map(|(arguments, _)| arguments.split(',').map(str::trim))
        .collect();

    let planted = read("src/runtime/planted.rs");
    let (_, rest) = planted.split_once("pub enum UnitBug {\n").expect("the enum exists");
    let (variants, _) = rest.split_once("\n}").expect("the enum ends");
    let undetected = variants
        .lines()
        .map(|line| line.trim().trim_end_matches(','))
        .filter(|line| !line.starts_with("//") && !detected.contains(line))
        .map(|bug| format!("{bug}: add `must_detect!` below the test that detects it"));
    assert_none(undetected.collect::<Vec<_>>());
}

#[test]
fn only_the_known_files_sync() {
    let test_code = ["tests", "/conformance", "/model", "vfs/corruption.rs"];
    let sync_calls = [".sync_all(", ".sync_data(", ".sync_dir(", "::fsync(", "fdatasync("];
    let mut syncing = Vec::new();
    for (name, text) in sources() {
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let is_test = test_code.iter().any(|part| name.contains(part));
        if !is_test && sync_calls.iter().any(|call| code.contains(call)) {
            syncing.push(name);
        }
    }
    assert_eq!(
        syncing, FILES_THAT_SYNC,
        "give a new sync a test (see \"Guards\" in docs/internals/testing.md), then update FILES_THAT_SYNC"
    );
}

/// A semaphore serves its callers in the order of arrival, so one tenant's flood would delay all others.
#[test]
fn tenants_share_no_plain_semaphore() {
    let found: Vec<String> = sources()
        .into_iter()
        .filter(|(name, text)| !name.starts_with("cluster-tests/") && text.contains("Semaphore"))
        .map(|(name, _)| name)
        .collect();
    let known: Vec<&str> = FILES_WITH_SEMAPHORES.iter().map(|(name, _)| *name).collect();
    assert_eq!(
        found, known,
        "use a `FairQueue` if tenants wait for the resource; otherwise update FILES_WITH_SEMAPHORES"
    );
}

/// Probes and metrics need tokio's pool for blocking work, so a hung disk must not fill it.
#[test]
fn file_operations_stay_out_of_tokios_pool() {
    let uses = ["spawn_blocking", "block_in_place", "tokio::fs"];
    let found: Vec<String> = sources()
        .into_iter()
        .filter(|(name, _)| !name.starts_with("cluster-tests/") && !name.starts_with("src/cli/"))
        .filter(|(_, text)| uses.iter().any(|word| text.contains(word)))
        .map(|(name, _)| name)
        .collect();
    let known: Vec<&str> = FILES_WITH_TOKIOS_POOL.iter().map(|(name, _)| *name).collect();
    assert_eq!(found, known, "use `Tasks::blocking`, or update FILES_WITH_TOKIOS_POOL");
}

/// Without the `required-features` of its entry, a program of process tests would be built by the quick tier.
#[test]
fn process_test_programs_are_in_the_manifest() {
    let manifest = fs::read_to_string(root().join("cluster-tests/Cargo.toml")).unwrap();
    let is_unlisted = |name: &String| {
        let program = name
            .strip_prefix("cluster-tests/tests/")
            .and_then(|rest| rest.split(['/', '.']).next());
        program.is_some_and(|program| !manifest.contains(&format!("[[test]]\nname = \"{program}\"\n")))
    };
    assert_none(
        sources()
            .into_iter()
            .map(|(name, _)| name)
            .filter(is_unlisted)
            .collect(),
    );
}

/// The runner would take a module or test for part of a `#[tier]` declaration if it had the name of a segment.
#[test]
fn no_test_path_looks_like_a_tier_declaration() {
    let words = ["idle", "alone", "background", "in_memory", "slow"];
    let is_segment = |name: &str| words.contains(&name) || name.starts_with("tier_") || name.starts_with("needs_");
    let dirs = ["cluster-tests/tests/", "cluster-tests/sim/tests/"];
    let mut found = Vec::new();
    for (name, text) in sources()
        .into_iter()
        .filter(|(name, _)| dirs.iter().any(|dir| name.starts_with(dir)))
    {
        for (previous, line) in text.lines().zip(text.lines().skip(1)) {
            let is_test = previous.starts_with("#[tier") || previous.starts_with("#[test");
            let keyword = if is_test { "fn" } else { "mod" };
            let mut words = line.split([' ', ';', '(']).skip_while(|word| *word != keyword);
            found.extend(
                words
                    .nth(1)
                    .filter(|item| is_segment(item))
                    .map(|item| format!("{name}: {item}")),
            );
        }
    }
    assert_none(found);
}

/// Tests must wait for a condition with a timeout instead of sleeping. Only the files that implement polling intervals,
/// simulated work and fault durations may sleep.
#[test]
fn tests_wait_for_conditions_instead_of_sleeping() {
    let allowed = [
        "cluster-tests/sdk/rust/src/wait.rs",
        "cluster-tests/sdk/rust/src/work/activities.rs",
        "cluster-tests/src/api.rs",
        "cluster-tests/src/probe.rs",
        "cluster-tests/src/wait.rs",
    ];
    // The load generator and the renewal of a certificate have dedicated threads, and the builder of aged stores has no
    // async runtime.
    let may_block = [
        "src/cli/bench/load.rs",
        "src/cli/cert/secrets_dir.rs",
        "cluster-tests/aged/src/main.rs",
    ];
    let mut found = Vec::new();
    for (name, text) in sources() {
        if text.contains(concat!("thread::", "sleep")) && !may_block.contains(&name.as_str()) {
            found.push(format!("{name} blocks a thread"));
        }
        let sleeps = text.contains(concat!("time::", "sleep("));
        if name.starts_with("cluster-tests/") && sleeps && !allowed.contains(&name.as_str()) {
            found.push(format!("{name} sleeps"));
        }
    }
    assert_none(found);
}

/// No file mentions a machine-specific path or a package registry host.
#[test]
fn no_machine_specific_paths_or_hosts() {
    let places = [concat!("/ro", "ot/"), concat!("/ho", "me/"), concat!("/wo", "rk/")];
    let hosts = [
        concat!("crates", ".io"),
        concat!("npmjs", ".org"),
        concat!("pypi", ".org"),
        concat!("pythonhosted", ".org"),
        concat!("proxy.golang", ".org"),
        concat!("maven", ".org"),
    ];
    let mut found = Vec::new();
    for (name, text) in texts().into_iter().filter(|(name, _)| !is_lock(name)) {
        for (number, line) in text.lines().enumerate() {
            let place = places.iter().any(|place| {
                line.match_indices(place)
                    .any(|(at, _)| !line.as_bytes()[..at].last().is_some_and(u8::is_ascii_alphanumeric))
            });
            if place || hosts.iter().any(|host| line.contains(host)) {
                found.push(format!("{name}:{}: {line}", number + 1));
            }
        }
    }
    assert_none(found);
}

/// Every path that the documentation names or links to exists.
#[test]
fn documented_paths_exist() {
    let tops = [
        "src/",
        "storage/",
        "raft/",
        "proto/",
        "cluster-tests/",
        "scripts/",
        "docs/",
    ];
    let mut found = Vec::new();
    for (guide, text) in texts().into_iter().filter(|(name, _)| name.ends_with(".md")) {
        let dir = root().join(&guide).with_file_name("");
        for link in text
            .split("](")
            .skip(1)
            .filter_map(|rest| rest.split([')', '#']).next())
        {
            if !link.contains("://") && !dir.join(link).exists() {
                found.push(format!("{guide} links to {link}"));
            }
        }
        for word in text.split('`').skip(1).step_by(2) {
            let path = word.split([' ', '*']).next().unwrap_or_default();
            if tops.iter().any(|top| path.starts_with(top)) && !root().join(path).exists() {
                found.push(format!("{guide} names {path}"));
            }
        }
    }
    assert_none(found);
}

/// A link to a section of a Markdown page names a heading that exists.
#[test]
fn documentation_anchors_exist() {
    let mut found = Vec::new();
    for (page, text) in texts().into_iter().filter(|(name, _)| name.ends_with(".md")) {
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for (file, anchor) in links
            .filter(|link| !link.contains("://"))
            .filter_map(|link| link.split_once('#'))
        {
            let target = if file.is_empty() {
                root().join(&page)
            } else {
                root().join(&page).with_file_name(file)
            };
            let target = fs::read_to_string(target).unwrap_or_default();
            if !target
                .lines()
                .filter(|line| line.starts_with('#'))
                .any(|heading| anchor_of(heading) == anchor)
            {
                found.push(format!("{page} links to {file}#{anchor}"));
            }
        }
    }
    assert_none(found);
}

/// The book's table of contents lists every page.
#[test]
fn summary_lists_every_page() {
    let summary = fs::read_to_string(root().join("docs/SUMMARY.md")).expect("readable");
    let is_missing = |page: &str| page != "SUMMARY.md" && !summary.contains(&format!("]({page})"));
    let pages = files()
        .into_iter()
        .map(|(name, _)| name)
        .filter(|name| name.ends_with(".md"));
    assert_none(
        pages
            .filter(|name| name.strip_prefix("docs/").is_some_and(is_missing))
            .collect(),
    );
}

/// Every page and section that code or configuration refers to exists, such as in an error message or an alert.
#[test]
fn pages_named_outside_the_documentation_exist() {
    let is_in_path = |c: char| c.is_ascii_alphanumeric() || "/-_.#".contains(c);
    let mut found = Vec::new();
    for (name, text) in texts()
        .into_iter()
        .filter(|(name, _)| !name.ends_with(".md") && !name.ends_with(".proto"))
    {
        for word in text
            .split(|c: char| !is_in_path(c))
            .filter(|word| word.starts_with("docs/"))
        {
            let Some((stem, rest)) = word.split_once(".md") else {
                continue;
            };
            let page = fs::read_to_string(root().join(format!("{stem}.md"))).unwrap_or_default();
            let anchor = rest.trim_matches(['#', '.']);
            let mut headings = page.lines().filter(|line| line.starts_with('#'));
            if !headings.any(|heading| anchor.is_empty() || anchor_of(heading) == anchor) {
                found.push(format!("{name} names {word}"));
            }
        }
    }
    assert_none(found);
}

/// Returns the anchor that GitHub generates for a Markdown heading.
fn anchor_of(heading: &str) -> String {
    let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    title
        .chars()
        .filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_'))
        .collect()
}

/// A code block marked with `<!-- example: FILE -->` equals that file in `docs/examples`, which other tests run.
#[test]
fn quoted_examples_match_their_files() {
    let mut found = Vec::new();
    for (page, text) in texts().into_iter().filter(|(name, _)| name.ends_with(".md")) {
        for marked in text.split("\n<!-- example: ").skip(1) {
            let (file, block) = marked.split_once(" -->\n").expect("the marker ends its line");
            let quoted = block.split_once('\n').and_then(|(_, body)| body.split("```").next());
            if quoted
                != fs::read_to_string(root().join("docs/examples").join(file))
                    .ok()
                    .as_deref()
            {
                found.push(format!("{page} differs from docs/examples/{file}"));
            }
        }
    }
    assert_none(found);
}

/// Code must ask `EntityKind` for an entity's kind instead of testing a prefix. Tests may spell out the encoding.
#[test]
fn entity_id_prefixes_appear_in_one_source_file() {
    let is_test = |name: &str| name.starts_with("cluster-tests/") || name.contains("/tests");
    for prefix in ["temporal-sys-activity:", "temporal-sys-scheduler:"] {
        let found = sources()
            .into_iter()
            .filter(|(name, text)| !is_test(name) && text.contains(prefix));
        assert_eq!(
            found.map(|(name, _)| name).collect::<Vec<_>>(),
            ["proto/src/entity_id.rs"],
            "{prefix}"
        );
    }
}

#[test]
fn scripts_are_executable() {
    use std::os::unix::fs::PermissionsExt;
    let mut found = Vec::new();
    for (name, path) in files() {
        let is_script = if name.starts_with("scripts/deploy/") {
            fs::read(&path).expect("readable").starts_with(b"#!")
        } else {
            (name.starts_with("scripts/") && !name.ends_with(".sh")) || name.starts_with(".ci/")
        };
        let mode = fs::metadata(&path).expect("it exists").permissions().mode();
        if is_script && mode & 0o111 == 0 {
            found.push(name);
        }
    }
    assert_none(found);
}

/// Returns whether this is a generated lock file, which is exempt from the content rules.
fn is_lock(name: &str) -> bool {
    name.ends_with(".lock") || name.ends_with("package-lock.json") || name.ends_with("go.sum")
}

/// Returns the first segment of each path at the start of `text`: `a` for `a::b`, and `a` and `c` for `{a::b, c}`.
fn first_segments(text: &str) -> Vec<&str> {
    fn word(text: &str) -> &str {
        text.trim_start()
            .split(|c: char| !c.is_alphanumeric() && c != '_' && c != '*')
            .next()
            .unwrap_or_default()
    }
    if !text.starts_with('{') {
        return vec![word(text)];
    }
    let mut depth = 0;
    let mut segments = Vec::new();
    for (at, c) in text.char_indices() {
        depth += i32::from(c == '{') - i32::from(c == '}');
        match (depth, c) {
            (0, _) => break,
            (1, '{' | ',') => segments.push(word(text.split_at(at + 1).1)),
            _ => {}
        }
    }
    segments
}

/// Returns the names that `source` imports or references from the crate root. `depth` is the number of levels between
/// the file's module and the root.
///
/// Inline modules are not tracked. A `super::` path inside an inline module is resolved as if it were written at the
/// top level of the file.
fn root_references(source: &str, depth: usize) -> Vec<String> {
    let code: Vec<&str> = source
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"))
        .collect();
    let code = code.join("\n");
    let mut names = Vec::new();
    for rest in code.split("crate::").skip(1) {
        names.extend(first_segments(rest));
    }
    let to_root = "super::".repeat(depth);
    for (at, _) in code.match_indices(&to_root) {
        let rest = code.split_at(at).1.trim_start_matches("super::");
        // `use super::*` is how a test module imports its parent.
        names.extend(first_segments(rest).into_iter().filter(|name| *name != "*"));
    }
    names.into_iter().map(str::to_string).collect()
}

#[test]
fn finds_references_to_the_crate_root() {
    let source = "use crate::{a::{x, y}, b};\n// crate::c\nfn f() { crate::d::g(); super::super::e::g(); super::h() }";
    assert_eq!(root_references(source, 2), ["a", "b", "d", "e"]);
}

#[test]
fn modules_use_only_lower_layers() {
    let sources = sources();
    let mut wrong = Vec::new();
    for (name, text) in &sources {
        let Some((path, layers)) = LAYERS
            .iter()
            .find_map(|(dir, layers)| Some((name.strip_prefix(dir)?, layers)))
        else {
            continue;
        };
        let layer = |module: &str| layers.iter().position(|listed| *listed == module);
        let path = path.trim_end_matches(".rs").trim_end_matches("/mod");
        let module = path.split('/').next().unwrap_or_default();
        if ["build", "lib"].contains(&module) {
            continue;
        }
        let Some(own) = layer(module) else {
            wrong.push(format!("{name}: module {module} is missing from LAYERS"));
            continue;
        };
        // In a module's root file, `super::x` inside an inline test module means the file's own submodule `x`.
        let is_submodule =
            |used: &str| text.contains(&format!("mod {used};")) && !text.contains(&format!("crate::{used}"));
        for used in root_references(text, path.split('/').count()) {
            if used == "*" || (layer(&used).is_some_and(|used| used > own) && !is_submodule(&used)) {
                wrong.push(format!("{name} uses {used}, which is not a lower layer"));
            }
        }
    }
    assert_none(wrong);
}
