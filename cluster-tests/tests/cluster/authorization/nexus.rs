//! Credentials and roles on the Nexus HTTP routes.

use bristlecone_cluster_tests::wait::until;
use bristlecone_proto::temporal::api::nexus::v1::Response;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    PollNexusTaskQueueRequest, PollNexusTaskQueueResponse, RespondNexusTaskCompletedRequest,
};
use bristlecone_tier::tier;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::*;

const SECRETS: &str = "cookie: session=1\r\nproxy-authorization: Basic YTpi\r\n";

#[tier(ci, idle)]
async fn nexus_routes_need_the_write_role_and_keep_credentials_from_workers() {
    let mut secured = Secured::unstarted("authorization-nexus", 1, &[]);
    secured.start().await;
    let address = secured.cluster.http_address(1);
    let token = |permission| secured.issuer.token("caller", &[permission]);
    let cancel = |namespace| format!("/namespaces/{namespace}/task-queues/q/nexus-services/s/o/cancel?token=t");
    for (path, token, expected) in [
        (cancel(SHOP), None, 403),
        (cancel(SHOP), Some("forged".to_owned()), 401),
        (cancel(SHOP), Some(token("shop:read")), 403),
        (cancel(BANK), Some(token("shop:write")), 403),
        // A caller without a role cannot tell which namespaces exist.
        (cancel(VOID), Some(token("shop:write")), 403),
        (cancel(VOID), Some(token("void:write")), 404),
        ("/nexus/endpoints/unknown/services/s/o".to_owned(), None, 403),
        ("/nexus/callback".to_owned(), None, 403),
        ("/nexus/callback".to_owned(), Some(token("shop:write")), 400),
    ] {
        assert_eq!(post(&address, &path, token.as_deref()).await, expected, "{path}");
    }

    let worker = async {
        let own = secured.client(1, "worker", &["shop:write"]);
        let other = secured.client(1, "other", &["bank:write"]);
        let poll = message!(PollNexusTaskQueueRequest {
            namespace: SHOP,
            task_queue: message!(TaskQueue { name: "q" })
        });
        let task: PollNexusTaskQueueResponse = own.call(&poll).await.expect("a task");
        let header = task.request.expect("a request").header;
        assert!(
            ["authorization", "cookie", "proxy-authorization"]
                .iter()
                .all(|name| !header.contains_key(*name))
        );
        let done = message!(RespondNexusTaskCompletedRequest {
            task_token: task.task_token,
            response: Response::default()
        });
        other.denied(&done).await;
        assert_eq!(own.code(&done).await, Code::Ok);
    };
    let path = cancel(SHOP);
    let writer = token("shop:write");
    assert_eq!(tokio::join!(post(&address, &path, Some(&writer)), worker).0, 202);
}

/// Sends an empty request and returns its status, retrying while the node is unavailable.
async fn post(address: &str, path: &str, token: Option<&str>) -> u16 {
    let credentials = token.map_or_default(|token| format!("authorization: Bearer {token}\r\n"));
    let request = format!("POST {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n{credentials}{SECRETS}\r\n");
    until(path, || async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        let status: u16 = response.split(' ').nth(1).unwrap_or_default().parse()?;
        ensure!(status != 503, "{response}");
        assert!(
            response.contains("content-security-policy: sandbox") && response.contains("nosniff"),
            "{response}"
        );
        Ok(status)
    })
    .await
}
