//! Fuzzes dynamic configuration files. Each must either load, possibly with warnings, or be rejected with an error.

use std::path::Path;

use bristlecone_config::{DynamicConfig, Settings, TaskType};

use crate::target::{Target, Verdict};

const DICTIONARY: &[&str] = &[
    "limit.blobSize.error:",
    "limit.maxIDLength:",
    "matching.longPollExpirationInterval:",
    "frontend.namespaceRPS:",
    "frontend.namespaceBurstRatio:",
    "system.namespaceMinRetentionLocal:",
    "\n- ",
    "- ",
    "\n  ",
    "value:",
    "constraints:",
    "namespace:",
    "taskQueueName:",
    "taskType:",
    "{",
    "}",
    "[",
    "[[[[[[[[[[[[[[[[",
    "&a",
    "*a",
    "<<: ",
    "80_000",
    "matching.priorityLevels:",
    "!!int",
    "|",
    ">-",
    "---",
    "? ",
    "~",
    "-1",
    "1e400",
    ".nan",
    ".inf",
    "99999999999999999999",
    "20s",
    "9223372036854775807ns",
    "300000000h",
    "true",
    "\t",
    "\u{feff}",
];

fn corpus() -> Vec<Vec<u8>> {
    let files = [
        "limit.blobSize.error:\n- value: 1048576\n- value: 4194304\n  constraints: {namespace: reports}\n",
        "matching.longPollExpirationInterval:\n- value: 20s\n  constraints:\n    namespace: reports\n    \
         taskQueueName: nightly\n    taskType: Activity\n",
        "frontend.namespaceRPS: [{value: 5}]\nsystem.disallowQuery: [{value: true}]\n",
        "{}",
    ];
    files.map(|text| text.as_bytes().to_vec()).into()
}

#[test]
fn settings() {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join("dynamic.yaml");
    let target = Target {
        name: "settings",
        corpus: corpus(),
        dictionary: DICTIONARY,
        inputs: 2_000,
        bytes: 1 << 20,
    };
    target.run(|input| {
        std::fs::write(&path, input).expect("written");
        match DynamicConfig::from_file(Settings::default(), path.clone()) {
            Ok(dynamic) => {
                dynamic.poll_timeout("reports", "nightly", TaskType::Activity);
                Verdict::Accepted(format!("{}", *dynamic.for_namespace("reports") != Settings::default()))
            }
            Err(error) => Verdict::Rejected(format!("{:?}", error.root_cause().to_string())),
        }
    });
}
