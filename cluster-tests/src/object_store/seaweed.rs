//! SeaweedFS, as a server for S3 and for the XML API of Google Cloud Storage.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::{BUCKET, ObjectStore, send};
use crate::needs;
use crate::node::free_port;
use crate::wait::until;

pub async fn s3(mut store: ObjectStore) -> ObjectStore {
    let key = "tester";
    let secret = format!("{:032x}", rand::random::<u128>());
    // An administrator's first write would create a missing bucket.
    let credentials = json!([{ "accessKey": key, "secretKey": secret }]);
    let identity = json!({ "name": key, "credentials": credentials, "actions": ["Read", "Write", "List"] });
    let ca_file = store.dir.join("ca.crt");
    let url = start(&mut store, Some(identity), Some(&ca_file)).await;
    store.set_s3_endpoint(&url, &ca_file, key, &secret);
    store
}

pub async fn gcs() -> ObjectStore {
    let mut store = ObjectStore::empty("gcs");
    let url = start(&mut store, None, None).await;
    store.root = format!("gs://{BUCKET}");
    store.set_variables(&[
        ("GOOGLE_BASE_URL", &url),
        ("GOOGLE_ALLOW_HTTP", "true"),
        ("GOOGLE_SKIP_SIGNATURE", "true"),
    ]);
    store
}

/// Starts the server with one bucket, and returns the URL for clients. Without a user, it accepts every request.
async fn start(store: &mut ObjectStore, identity: Option<Value>, ca_file: Option<&Path>) -> String {
    let mut command = needs::program("seaweedfs", "weed");
    // It would take these as its administrator's keys.
    command
        .env_remove("AWS_ACCESS_KEY_ID")
        .env_remove("AWS_SECRET_ACCESS_KEY");
    let s3 = free_port();
    let filer = free_port();
    command.args([
        "server",
        "-dir=.",
        "-ip=127.0.0.1",
        "-ip.bind=127.0.0.1",
        "-master.telemetry=false",
    ]);
    command.args([
        "-master.peers=none",
        "-master.volumeSizeLimitMB=1024",
        "-volume.max=30",
        "-volume.minFreeSpace=0",
    ]);
    command.args(["-s3", "-s3.port.iceberg=0"]);
    if let Some(identity) = identity {
        fs::write(
            store.dir.join("s3.json"),
            json!({ "identities": [identity] }).to_string(),
        )
        .expect("write a file");
        command.arg("-s3.config=s3.json");
    }
    command.args(["-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"]);
    command.args([format!("-s3.port={s3}"), format!("-filer.port={filer}")]);
    let others = [
        "master.port",
        "master.port.grpc",
        "volume.port",
        "volume.port.grpc",
        "filer.port.grpc",
        "s3.port.grpc",
    ];
    command.args(others.map(|flag| format!("-{flag}={}", free_port())));
    let url = store.serve(command, s3, ca_file);

    // Writing through the filer creates the bucket and its first volume.
    let write = format!("PUT /buckets/{BUCKET}/ready");
    until("SeaweedFS to listen", || send(s3, "GET /status", "", &[200])).await;
    until("SeaweedFS to store an object", || send(filer, &write, "ready", &[201])).await;
    url
}
