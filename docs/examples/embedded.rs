//! Runs a server inside an application, with the application's own authentication and an extra authorization rule.

use std::collections::HashMap;
use std::sync::Arc;

use bristlecone::Server;
use bristlecone::auth::{
    AuthError, Authorizer, CallTarget, ClaimMapper, Claims, Credentials, Decision, DefaultAuthorizer, Roles,
};
use bristlecone_proto::grpc::WorkflowServiceClient;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    CountWorkflowExecutionsRequest, DeleteWorkflowExecutionRequest,
};
use futures::future::BoxFuture;
use tonic::{Code, Request};

/// Stands for the application's session store: claims by session token.
struct Sessions(HashMap<String, Arc<Claims>>);

impl ClaimMapper for Sessions {
    fn claims<'a>(&'a self, credentials: Credentials<'a>) -> BoxFuture<'a, Result<Option<Arc<Claims>>, AuthError>> {
        Box::pin(async move {
            let Some(header) = credentials.authorization else {
                return Ok(None);
            };
            let claims = header.strip_prefix("Bearer ").and_then(|token| self.0.get(token));
            claims
                .cloned()
                .map(Some)
                .ok_or_else(|| AuthError::Invalid("unknown session".into()))
        })
    }
}

// Not derived, because that would print the tokens.
impl std::fmt::Debug for Sessions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Sessions")
    }
}

/// Forbids deleting workflows, and leaves all other calls to the built-in roles.
#[derive(Debug)]
struct KeepRecords;

impl Authorizer for KeepRecords {
    fn authorize<'a>(&'a self, claims: Option<&'a Claims>, target: CallTarget<'a>) -> BoxFuture<'a, Decision> {
        match target.method {
            "DeleteWorkflowExecution" => Box::pin(async { Decision::Deny("workflows are kept for audits".into()) }),
            _ => DefaultAuthorizer.authorize(claims, target),
        }
    }

    fn may_allow_anonymous(&self) -> bool {
        false
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let token = format!("{:032x}", rand::random::<u128>());
    let mut alice = Claims::new("session", "alice");
    alice.namespaces.insert("orders".to_string(), Roles::WRITE);

    let server = Server::builder()
        .in_memory() // Or: .data_dir("data").bootstrap().replication_factor(1)
        .listen("127.0.0.1:0")
        .namespace("orders")
        .claim_mapper(Sessions([(token.clone(), Arc::new(alice))].into()))
        .authorizer(KeepRecords)
        .start()?;
    let address = server.ready().await?.api_address;
    println!("serving at {address}");

    let outcome = tokio::select! {
        outcome = application(&address, &token) => outcome,
        failure = server.wait() => failure.map_err(Into::into),
    };
    // Stop the server before returning from `main`, also after an error.
    server.stop().await?;
    outcome
}

/// A real application would connect a Temporal SDK, with the token as its API key.
async fn application(address: &str, token: &str) -> anyhow::Result<()> {
    let mut client = WorkflowServiceClient::connect(format!("http://{address}")).await?;
    let count = |namespace: &str| CountWorkflowExecutionsRequest {
        namespace: namespace.into(),
        query: String::new(),
    };
    client
        .count_workflow_executions(signed(count("orders"), token)?)
        .await?;

    let delete = DeleteWorkflowExecutionRequest {
        namespace: "orders".into(),
        ..Default::default()
    };
    for error in [
        client
            .count_workflow_executions(signed(count("orders"), "a guess")?)
            .await
            .err(),
        client
            .count_workflow_executions(signed(count("default"), token)?)
            .await
            .err(),
        client.delete_workflow_execution(signed(delete, token)?).await.err(),
    ] {
        anyhow::ensure!(
            error
                .as_ref()
                .is_some_and(|error| error.code() == Code::PermissionDenied),
            "{error:?}"
        );
    }
    Ok(())
}

fn signed<T>(message: T, token: &str) -> anyhow::Result<Request<T>> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert("authorization", format!("Bearer {token}").parse()?);
    Ok(request)
}
