//! The life of built-in API keys on three nodes.

use std::process::Output;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::wait::{until, until_costly};
use bristlecone_proto::Message;
use bristlecone_proto::grpc::{OperatorServiceClient, RawCodec, WorkflowServiceClient};
use bristlecone_proto::temporal::api::operatorservice::v1::DeleteNamespaceRequest;
use bristlecone_proto::temporal::api::workflowservice::v1::{DescribeNamespaceRequest, RegisterNamespaceRequest};
use bristlecone_tier::tier;
use bytes::Bytes;
use serde_json::Value;
use tonic::client::Grpc;
use tonic::{Code, Request, Status};

use super::{Client, random_key, write};
use crate::{assert_error, json, stderr, stdout};

#[tier(long, idle)]
async fn keys_work_on_every_node_until_they_are_revoked_or_expire() {
    let (mut cluster, admin) = start().await;
    let clients: Vec<Client> = cluster.addresses().iter().map(|address| Client::new(address)).collect();
    let operator = Operator {
        cluster: &cluster,
        key: &admin,
    };
    operator.register("orders").await;

    let brief = operator.create("brief --cluster --role read --ttl 1s").await;
    let worker = operator.create("worker -n orders -n default --role Write").await;
    for client in &clients {
        assert_eq!(client.accepts(&worker).await, ["default:write", "orders:write"]);
    }
    let (id, secret) = worker
        .trim_start_matches("bck_")
        .split_once('_')
        .expect("an id and a secret");
    clients[0]
        .denies(&worker.replace(secret, &"0".repeat(64)), "has the wrong secret")
        .await;
    let as_worker = Operator {
        cluster: &cluster,
        key: &worker,
    };
    assert!(stdout(&as_worker.succeeds("whoami").await).contains(&format!("worker/{id}")));
    for command in [
        "key list",
        "key create mine --cluster --role admin",
        &format!("key revoke {id}"),
    ] {
        as_worker.fails(command, "admin").await;
    }
    assert_error(
        &operator.run("key create k -n orders --role worker"),
        "give workers the tasks role",
    );
    operator.fails("key create k -n nowhere --role read", "nowhere").await;
    operator
        .fails("key create k -n temporal-system --role read", "use --cluster")
        .await;
    operator
        .fails("key create k --cluster --role read --ttl 0", "lifetime must be between")
        .await;
    operator
        .fails("key revoke 0000000000000000", "there is no API key")
        .await;

    // The key does not follow the name to a new namespace, not even in a call that was authenticated earlier.
    describe(&clients[0], "orders", &worker).await.expect("allowed");
    let replace = async {
        operator.delete("orders").await;
        operator.register("orders").await;
    };
    describe_after(&clients[0], "orders", &worker, replace)
        .await
        .expect_err("it is another namespace");
    assert_eq!(
        describe(&clients[0], "orders", &worker).await,
        Err(Code::PermissionDenied)
    );

    // Node 3 misses one key's revocation and another key's creation.
    cluster.node(3).kill();
    let operator = Operator {
        cluster: &cluster,
        key: &admin,
    };
    operator.succeeds(&format!("key revoke {worker}")).await;
    let late = operator.create("late --cluster --role admin").await;
    cluster.node(3).start().expect("started");
    clients[2].denies(&worker, "was revoked").await;
    for client in &clients {
        client
            .until_rejected(&worker, Code::PermissionDenied, "was revoked")
            .await;
        assert_eq!(client.accepts(&late).await, ["temporal-system:admin"]);
    }
    clients[0]
        .until_rejected(&brief, Code::PermissionDenied, "expired at")
        .await;
    let listed = Operator {
        cluster: &cluster,
        key: &late,
    }
    .succeeds("key list -o json")
    .await;
    check_list(&json(&listed, 0));

    // Without a quorum, a node cannot know about revocations. The admin key still works.
    cluster.node(1).kill();
    cluster.node(2).kill();
    clients[2]
        .until_rejected(&late, Code::Unavailable, "cannot confirm")
        .await;
    clients[2].accepts(&admin).await;
    for number in cluster.numbers() {
        let node = cluster.node(number);
        assert!(!node.log().contains(secret) && !node.log().contains(&admin));
    }
    assert!(!stdout(&listed).contains(secret));
}

fn check_list(keys: &Value) {
    for (name, state) in [("brief", "expired"), ("worker", "revoked"), ("late", "active")] {
        // A command that timed out and was run again may have left an earlier key with the same name.
        let key = keys
            .as_array()
            .expect("a list")
            .iter()
            .rfind(|key| key["name"] == name)
            .expect("listed");
        assert!(
            key["state"] == state && key["created_by"] == "admin-key:line-1",
            "{key}"
        );
    }
}

/// Starts three nodes, and returns them with their admin key.
async fn start() -> (Cluster, String) {
    let mut cluster = Cluster::unstarted("api-keys", 3);
    let key = random_key();
    let dir = cluster.node(1).dir.clone();
    std::fs::create_dir_all(&dir).expect("created");
    let [keys, config] = ["admin.key", "auth.toml"].map(|name| dir.join(name).display().to_string());
    write(&keys, &key);
    write(&config, "[api-keys]\nmax-staleness = '1s'");
    for number in cluster.numbers() {
        cluster.node(number).flags = ["--admin-key-file", &keys, "--auth-config", &config]
            .map(String::from)
            .into();
    }
    cluster.start_all();
    until_costly("three voters in every group", || async {
        let output = cluster.cli(1, &["status", "--tls=false", "--api-key", &key, "-o", "json"]);
        let status: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let has_voters = |group: &Value| group["voters"].as_array().is_some_and(|voters| voters.len() == 3);
        let is_formed = status["groups"]
            .as_array()
            .is_some_and(|groups| groups.iter().all(has_voters));
        if is_formed && output.status.success() {
            Ok(())
        } else {
            Err(output)
        }
    })
    .await;
    (cluster, key)
}

/// Calls node 1 with a key.
struct Operator<'a> {
    cluster: &'a Cluster,
    key: &'a str,
}

impl Operator<'_> {
    /// Runs `bristlecone auth` with these arguments.
    fn run(&self, arguments: &str) -> Output {
        let arguments: Vec<&str> = arguments
            .split(' ')
            .chain(["--tls=false", "--api-key", self.key])
            .collect();
        self.cluster.command(1, "auth", &arguments)
    }

    async fn succeeds(&self, arguments: &str) -> Output {
        until(arguments, || async {
            let output = self.run(arguments);
            if output.status.success() {
                Ok(output)
            } else {
                Err(output)
            }
        })
        .await
    }

    async fn fails(&self, arguments: &str, message: &str) {
        until(message, || async {
            let output = self.run(arguments);
            assert_eq!(output.status.code(), Some(1), "{output:?}");
            if stderr(&output).contains(message) {
                Ok(())
            } else {
                Err(output)
            }
        })
        .await;
    }

    async fn create(&self, arguments: &str) -> String {
        stdout(&self.succeeds(&format!("key create {arguments}")).await)
            .trim()
            .to_string()
    }

    async fn register(&self, namespace: &str) {
        let request = RegisterNamespaceRequest {
            namespace: namespace.into(),
            workflow_execution_retention_period: Some(prost_types::Duration {
                seconds: 86_400,
                nanos: 0,
            }),
            ..Default::default()
        };
        until("the registration", || async {
            let mut client = WorkflowServiceClient::new(Client::new(&self.cluster.address(1)).0);
            done_or(
                client.register_namespace(with_key(request.clone(), self.key)).await,
                Code::AlreadyExists,
            )
        })
        .await;
    }

    async fn delete(&self, namespace: &str) {
        let request = DeleteNamespaceRequest {
            namespace: namespace.into(),
            ..Default::default()
        };
        until("the deletion", || async {
            let mut client = OperatorServiceClient::new(Client::new(&self.cluster.address(1)).0);
            done_or(
                client.delete_namespace(with_key(request.clone(), self.key)).await,
                Code::NotFound,
            )
        })
        .await;
    }
}

/// Returns the first final outcome of `DescribeNamespace`.
async fn describe(client: &Client, namespace: &str, key: &str) -> Result<(), Code> {
    let request = DescribeNamespaceRequest {
        namespace: namespace.into(),
        ..Default::default()
    };
    until("a final outcome", || async {
        match WorkflowServiceClient::new(client.0.clone())
            .describe_namespace(with_key(request.clone(), key))
            .await
        {
            Err(status) if status.code() == Code::Unavailable => Err(status),
            outcome => Ok(outcome.map(drop).map_err(|status| status.code())),
        }
    })
    .await
}

/// Sends the headers of a `DescribeNamespace` call at once, and its request after `meanwhile`.
async fn describe_after(
    client: &Client,
    namespace: &str,
    key: &str,
    meanwhile: impl Future<Output = ()>,
) -> Result<(), Status> {
    let (release, released) = futures::channel::mpsc::unbounded();
    let mut grpc = Grpc::new(client.0.clone());
    grpc.ready().await.expect("connected");
    let path = "/temporal.api.workflowservice.v1.WorkflowService/DescribeNamespace"
        .parse()
        .expect("a path");
    let send = async move {
        meanwhile.await;
        let message = DescribeNamespaceRequest {
            namespace: namespace.into(),
            ..Default::default()
        };
        // The node may already have given up on the call.
        drop(release.unbounded_send(Bytes::from(message.encode_to_vec())));
    };
    tokio::join!(grpc.client_streaming(with_key(released, key), path, RawCodec), send)
        .0
        .map(drop)
}

/// Treats `repeated`, the code that a retry of a successful call returns, as success.
fn done_or<T>(outcome: Result<T, Status>, repeated: Code) -> Result<(), Status> {
    outcome
        .map(drop)
        .or_else(|status| if status.code() == repeated { Ok(()) } else { Err(status) })
}

fn with_key<T>(message: T, key: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(
        "authorization",
        format!("Bearer {key}").parse().expect("a valid header"),
    );
    request
}
