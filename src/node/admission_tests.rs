//! Calls RPCs on an in-memory node through the frontend's admission path, without any transport.

use std::net::SocketAddr;
use std::time::Duration;

use bristlecone_api::auth::Origin;
use bristlecone_api::frontend::admission::Endpoint;
use bristlecone_api::frontend::rpcs::{self, RpcRequest};
use bristlecone_api::frontend::{CallMetadata, Frontend, Result};
use bristlecone_proto::reply::code;
use bristlecone_proto::temporal::api::workflowservice::v1::DescribeNamespaceRequest;

use crate::{Env, NodeConfig, RequestedNamespace, start};

async fn call<Q: RpcRequest>(frontend: &Frontend, metadata: CallMetadata<'_>, request: Q) -> Result<Q::Response> {
    let endpoint = Endpoint::new(rpcs::all().find(|rpc| rpc.name == Q::RPC).expect("the RPC is declared"));
    endpoint
        .admit(frontend, &metadata, Origin::default())
        .await
        .run(|call| call.handle(request))
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn typed_calls_are_admitted_without_grpc() {
    let listen = SocketAddr::from(([127, 0, 0, 1], 0));
    let config = NodeConfig {
        namespaces: vec![RequestedNamespace::named("shop")],
        ..NodeConfig::development(listen)
    };
    let env = Env::system(&config).expect("the environment opens");
    let node = start(config, env).await.expect("the node starts");
    let frontend = node.service().frontend().clone();
    let describe = async |metadata, name: &str| {
        let request = DescribeNamespaceRequest {
            namespace: name.to_owned(),
            ..DescribeNamespaceRequest::default()
        };
        let outcome = call(&frontend, metadata, request).await;
        outcome
            .map(|response| response.namespace_info.unwrap_or_default().name)
            .map_err(|rejection| rejection.code)
    };

    let plain = CallMetadata::default();
    assert_eq!(describe(plain, "shop").await, Ok("shop".to_owned()));
    assert_eq!(describe(plain, "").await, Err(code::INVALID_ARGUMENT));
    let expired = CallMetadata {
        timeout: Some(Duration::ZERO),
        ..plain
    };
    assert_eq!(describe(expired, "shop").await, Err(code::DEADLINE_EXCEEDED));
    // The client's version is checked before its deadline.
    let unsupported = CallMetadata {
        client_name: "temporal-go",
        client_version: "2.0.0",
        ..expired
    };
    assert_eq!(describe(unsupported, "shop").await, Err(code::FAILED_PRECONDITION));

    node.stop(Duration::ZERO).await.expect("the node stops");
}
