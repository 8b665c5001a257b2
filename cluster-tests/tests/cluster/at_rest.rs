//! Neither another user of the machine nor a copy of the stored rows opens the cluster.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::{Api, NAMESPACE, execution, start_request};
use bristlecone_cluster_tests::node::server_binary;
use bristlecone_cluster_tests::wait::until;
use bristlecone_proto::entity::HistoryPageToken;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    GetWorkflowExecutionHistoryRequest, StartWorkflowExecutionRequest,
};
use bristlecone_proto::{Message, record};
use bristlecone_storage::state::keys::{Key, slot_of};
use bristlecone_tier::tier;
use bytes::Bytes;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use super::isolation::{edit_rows, register};
use super::{assert_success, stdout, wait_cli_success};

#[tier(ci, idle)]
async fn only_the_owner_can_read_the_data() {
    fn assert_private(path: &Path) {
        let Ok(metadata) = fs::metadata(path) else { return };
        assert_eq!(metadata.permissions().mode() & 0o077, 0, "{}", path.display());
        fs::read_dir(path)
            .into_iter()
            .flatten()
            .flatten()
            .for_each(|entry| assert_private(&entry.path()));
    }
    let mut cluster = Cluster::start("file-modes", 1).await;
    let data = cluster.node(1).data_dir();
    assert_private(&data);
    fs::set_permissions(&data, Permissions::from_mode(0o755)).expect("changed");
    assert!(stdout(&cluster.command(1, "doctor", &[])).contains("chmod -R go-rwx"));
}

#[tier(ci, idle)]
async fn the_stored_rows_let_no_node_join_and_reveal_no_other_namespace() {
    let mut cluster = Cluster::unstarted("leaked-rows", 1);
    let token = Command::new(server_binary())
        .args(["cluster", "token", "generate"])
        .output()
        .expect("run the CLI");
    cluster.node(1).flags = vec![format!("--join-token={}", assert_success(&token).trim())];
    cluster.start_all();
    cluster.wait_healthy().await;
    wait_cli_success(&cluster, 1, &["token", "create"]).await;
    let api = Api::new(&cluster.addresses());
    let once = Api::once(&cluster.address(1));
    let own = api.namespace_id().await.expect("it exists");
    let other = register(&api, "other").await;
    let victim = StartWorkflowExecutionRequest {
        namespace: "other".into(),
        ..start_request("w", "W", "q", &(), "w")
    };
    let victim = api.start_with(victim).await.expect("started");
    let id = (0..)
        .map(|number| format!("w{number}"))
        .find(|id| slot_of(&own, id) == slot_of(&other, "w"));
    let id = id.expect("there are endless ids");
    let run_id = api.start(&id, "W", "q", &(), &id).await.expect("started");
    api.signal(&id, "s", &(), "s").await.expect("signaled");
    let read = async |next_page_token: Bytes| {
        let request = GetWorkflowExecutionHistoryRequest {
            namespace: NAMESPACE.into(),
            execution: Some(execution(&id, "")),
            maximum_page_size: 1,
            next_page_token,
            ..Default::default()
        };
        once.call(request, async |mut client, request| {
            client.get_workflow_execution_history(request).await
        })
        .await
    };
    let genuine = read(Bytes::new()).await.expect("the first page").next_page_token;

    cluster.node(1).stop().await;
    let mut token_key = Bytes::new();
    let mut join_keys = Vec::new();
    edit_rows(&mut cluster, |_, key, value| match Key::parse(key) {
        Ok((_, Key::Cluster)) => token_key = record::Cluster::decode(value).expect("intact").token_key,
        Ok((_, Key::PeerCredentials)) => {
            let stored = record::PeerCredentials::decode(value).expect("intact");
            join_keys.extend(stored.tokens.into_values().map(|token| token.key));
        }
        _ => {}
    });
    assert_eq!(join_keys, [Bytes::new()]);
    cluster.start_all();
    cluster.wait_healthy().await;
    let forge = |run_id: String| {
        let page = HistoryPageToken::decode(&genuine[18..]).expect("a page token");
        let body = HistoryPageToken {
            run_id,
            next_event_id: 1,
            end_event_id: 3,
            ..page
        }
        .encode_to_vec();
        let mac = Hmac::<Sha256>::new_from_slice(&token_key)
            .expect("a key")
            .chain_update(&genuine[..2]);
        Bytes::from(
            [
                &genuine[..2],
                &mac.chain_update(&body).finalize().into_bytes()[..16],
                &body,
            ]
            .concat(),
        )
    };
    until("a signed token to be accepted", || read(forge(run_id.clone()))).await;
    read(forge(victim)).await.expect_err("the run is in another namespace");
}
