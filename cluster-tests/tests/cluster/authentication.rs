//! The built-in claim mapper: JWTs, admin keys, API keys and client certificates.

mod api_keys;
mod certificates;
mod files;
mod provider;
mod rotation;
mod tokens;

use std::path::Path;

use bristlecone_cluster_tests::node::free_port;
use bristlecone_cluster_tests::wait::{TIMEOUT, until};
use bristlecone_cluster_tests::{Cluster, scrape};
use bristlecone_proto::admin::{WhoAmIRequest, WhoAmIResponse};
use bristlecone_proto::grpc::AdminServiceClient;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

/// Asks one node what credentials map to.
#[derive(Clone)]
struct Client(Channel);

impl Client {
    fn new(address: &str) -> Self {
        Self(
            Endpoint::from_shared(format!("http://{address}"))
                .expect("host:port")
                .timeout(TIMEOUT)
                .connect_lazy(),
        )
    }

    async fn with_header(&self, header: Option<&str>) -> Result<WhoAmIResponse, Status> {
        let mut request = Request::new(WhoAmIRequest {});
        if let Some(header) = header {
            request
                .metadata_mut()
                .insert("authorization", header.parse().expect("a valid header"));
        }
        AdminServiceClient::new(self.0.clone())
            .who_am_i(request)
            .await
            .map(tonic::Response::into_inner)
    }

    async fn with_token(&self, token: &str) -> Result<WhoAmIResponse, Status> {
        self.with_header(Some(&format!("Bearer {token}"))).await
    }

    /// Returns the first final decision: the caller's identity, or the reason for the denial.
    async fn decision(&self, header: Option<&str>) -> Result<WhoAmIResponse, String> {
        until("a final decision", || async {
            match self.with_header(header).await {
                Ok(identity) => Ok(Ok(identity)),
                Err(status) if status.code() == Code::PermissionDenied => Ok(Err(reason(&status))),
                Err(status) => Err(status),
            }
        })
        .await
    }

    /// Asserts that the first final decision accepts the token, and returns its permissions.
    async fn accepts(&self, token: &str) -> Vec<String> {
        self.decision(Some(&format!("Bearer {token}")))
            .await
            .expect("the token is accepted")
            .permissions
    }

    /// Asserts that the first final decision denies the token for the `expected` reason.
    async fn denies(&self, token: &str, expected: &str) {
        let reason = self
            .decision(Some(&format!("Bearer {token}")))
            .await
            .expect_err(expected);
        assert!(reason.contains(expected), "expected {expected:?}: {reason}");
    }

    /// Waits until the token is rejected with `code`, for the `expected` reason.
    async fn until_rejected(&self, token: &str, code: Code, expected: &str) {
        until(expected, || async {
            match self.with_token(token).await {
                Err(status) if status.code() == code && reason(&status).contains(expected) => Ok(()),
                other => Err(other),
            }
        })
        .await;
    }

    async fn until_accepted(&self, token: &str) -> Vec<String> {
        until("the token to be accepted", || self.with_token(token))
            .await
            .permissions
    }
}

/// Returns a status's message and the text in its details, which has the reason for a denial.
fn reason(status: &Status) -> String {
    format!("{} {}", status.message(), String::from_utf8_lossy(status.details()))
}

/// A single node, with a metrics port that needs no credentials.
struct Server {
    cluster: Cluster,
    metrics_port: u16,
}

impl Server {
    fn new(name: &str) -> Self {
        let mut cluster = Cluster::unstarted(name, 1);
        std::fs::create_dir_all(&cluster.node(1).dir).expect("created");
        Self {
            cluster,
            metrics_port: free_port(),
        }
    }

    /// Returns the path of a file in the node's directory.
    fn path(&mut self, name: &str) -> String {
        self.cluster.node(1).dir.join(name).display().to_string()
    }

    fn start(&mut self, flags: &[&str]) -> Client {
        let port = self.metrics_port.to_string();
        let metrics = ["--metrics-port", &port, "--metrics-insecure"];
        self.cluster.node(1).flags = flags.iter().chain(&metrics).map(ToString::to_string).collect();
        self.cluster.start_all();
        Client::new(&self.cluster.address(1))
    }

    async fn metric(&self, name: &str) -> f64 {
        until(name, || async {
            scrape::metric(self.metrics_port, name).await.ok_or("not reported")
        })
        .await
    }
}

/// Replaces a file atomically.
fn write(path: impl AsRef<Path>, text: &str) {
    let temporary = path.as_ref().with_extension("new");
    std::fs::write(&temporary, text).expect("written");
    std::fs::rename(temporary, path).expect("renamed");
}

fn random_key() -> String {
    format!("{:032x}", rand::random::<u128>())
}
