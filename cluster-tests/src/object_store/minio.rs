//! MinIO, as a server for S3. Unlike SeaweedFS, it lets only one of several concurrent conditional writes succeed.

use std::fs;

use super::{BUCKET, ObjectStore, send};
use crate::needs;
use crate::node::free_port;
use crate::wait::until;

pub async fn start(mut store: ObjectStore) -> ObjectStore {
    let key = "tester";
    let secret = format!("{:032x}", rand::random::<u128>());
    let port = free_port();
    // Each directory on the server's drive is a bucket.
    fs::create_dir_all(store.dir.join("drive").join(BUCKET)).expect("create the bucket");

    let mut command = needs::program("minio", "minio");
    command.args([
        "server",
        &format!("--address=127.0.0.1:{port}"),
        "--certs-dir=certs",
        "drive",
    ]);
    command.envs([
        ("MINIO_ROOT_USER", key),
        ("MINIO_ROOT_PASSWORD", secret.as_str()),
        ("MINIO_BROWSER", "off"),
        ("MINIO_UPDATE", "off"),
        // Allows a drive on the root file system.
        ("MINIO_CI_CD", "on"),
    ]);
    let ca_file = store.dir.join("ca.crt");
    let url = store.serve(command, port, Some(&ca_file));
    until("MinIO to accept writes", || {
        send(port, "GET /minio/health/cluster", "", &[200])
    })
    .await;

    store.set_s3_endpoint(&url, &ca_file, key, &secret);
    store
}
