//! Builds the `object_store` crate's client for one bucket in S3, Google Cloud Storage or Azure. `mod.rs` calls it on
//! first use, and again after some failures.

use std::sync::Arc;

use futures::future::BoxFuture;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::client::HttpConnector;
use object_store::gcp::{GcpCredential, GoogleCloudStorageBuilder};
use object_store::list::PaginatedListStore;
use object_store::path::Path;
use object_store::{
    ClientOptions, CredentialProvider, ObjectStore, ObjectStoreExt, RetryConfig, StaticCredentialProvider,
};
use url::Url;

use super::azure_delete::AzureDeleter;
use super::http::Connector;
use super::settings::Settings;
use crate::{Error, Scheme};

/// The common interface of the three clouds' clients.
pub(super) trait Bucket: ObjectStore + PaginatedListStore {}

impl<T: ObjectStore + PaginatedListStore> Bucket for T {}

/// Obtains the credentials of any of the three clouds, and leaves them in the client's cache.
type Authenticate = Box<dyn Fn() -> BoxFuture<'static, object_store::Result<()>> + Send + Sync>;

/// A bucket's client, with its connections and cached credentials.
pub(super) struct Client {
    pub bucket: Box<dyn Bucket>,
    authenticate: Authenticate,
    /// Set for Azure, where it deletes objects in place of `bucket`.
    deleter: Option<AzureDeleter>,
}

impl Client {
    /// Builds the client. Reads certificates and key files, which blocks the calling thread.
    pub fn build(settings: &Settings) -> Result<Self, Error> {
        let connector = Connector::new(settings).map_err(|error| Error::Invalid(format!("{error:#}")))?;
        let built = match settings.uri.scheme() {
            Scheme::S3 => s3(settings, connector),
            Scheme::Gcs => gcs(settings, connector),
            Scheme::Azure | Scheme::File => azure(settings, connector),
        };
        let remedy = settings.how_to_authenticate();
        built.map_err(|error| Error::Invalid(format!("{}; {remedy}", without_key(&error, settings))))
    }

    /// Fetches or renews the credentials, if necessary.
    pub async fn obtain_credentials(&self) -> object_store::Result<()> {
        (self.authenticate)().await
    }

    /// Deletes an object.
    pub async fn delete(&self, path: &Path) -> object_store::Result<()> {
        match &self.deleter {
            Some(deleter) => deleter.delete(path).await,
            None => self.bucket.delete(path).await,
        }
    }
}

fn s3(settings: &Settings, connector: Connector) -> object_store::Result<Client> {
    let mut builder = AmazonS3Builder::new().with_bucket_name(settings.uri.bucket());
    for (name, value) in settings.options() {
        builder = builder.with_config(name.parse()?, value);
    }
    if let Some(endpoint) = virtual_host(settings) {
        builder = builder.with_endpoint(endpoint);
    }
    // TLS protects the content, so it need not be hashed on a runtime thread. AWS's own SDKs skip that too.
    let has_tls = settings
        .get("endpoint")
        .is_none_or(|endpoint| endpoint.starts_with("https:"));
    let builder = builder.with_unsigned_payload(has_tls);
    // Not all compatible servers implement bulk deletion.
    let builder = builder.with_config(AmazonS3ConfigKey::DisableBulkDelete, "true");
    let bucket = builder
        .with_retry(no_retries())
        .with_http_connector(connector)
        .build()?;
    Ok(Client {
        authenticate: authenticate(bucket.credentials()),
        bucket: Box::new(bucket),
        deleter: None,
    })
}

fn gcs(settings: &Settings, connector: Connector) -> object_store::Result<Client> {
    let mut builder = GoogleCloudStorageBuilder::new().with_bucket_name(settings.uri.bucket());
    for (name, value) in settings.options() {
        builder = builder.with_config(name.parse()?, value);
    }
    // The library asks for a token before a write even when it is told to send none, so give it an empty token.
    if settings.is_on("skip_signature") {
        let anonymous = StaticCredentialProvider::new(GcpCredential { bearer: String::new() });
        builder = builder.with_credentials(Arc::new(anonymous));
    }
    let bucket = builder
        .with_retry(no_retries())
        .with_http_connector(connector)
        .build()?;
    Ok(Client {
        authenticate: authenticate(bucket.credentials()),
        bucket: Box::new(bucket),
        deleter: None,
    })
}

fn azure(settings: &Settings, connector: Connector) -> object_store::Result<Client> {
    let mut builder = MicrosoftAzureBuilder::new().with_container_name(settings.uri.bucket());
    for (name, value) in settings.options() {
        builder = builder.with_config(name.parse()?, value);
    }
    let http = connector.connect(&ClientOptions::new().with_allow_http(settings.is_on("allow_http")))?;
    let bucket = builder
        .with_retry(no_retries())
        .with_http_connector(connector)
        .build()?;
    let account = settings.get("account_name").unwrap_or_default().to_string();
    let endpoint = settings
        .get("endpoint")
        .map_or_else(|| format!("https://{account}.blob.core.windows.net"), Into::into);
    let credentials = Arc::clone(bucket.credentials());
    let container = settings.uri.bucket().to_string();
    let deleter = AzureDeleter {
        http,
        credentials,
        account,
        endpoint,
        container,
    };
    Ok(Client {
        authenticate: authenticate(bucket.credentials()),
        bucket: Box::new(bucket),
        deleter: Some(deleter),
    })
}

/// Returns the text of `error` without a service account's key. The library repeats a key that was given in place of
/// its file's name, and one that was encoded as a JSON string.
fn without_key(error: &object_store::Error, settings: &Settings) -> String {
    let mut text = error.to_string();
    if let Some(file) = settings.get("application_credentials") {
        text = text.replace(file, &settings.variable("GOOGLE_APPLICATION_CREDENTIALS"));
    }
    match text.split_once("invalid type: string") {
        Some((start, _)) => format!("{start}found a JSON string instead of an object"),
        None => text,
    }
}

/// Returns the endpoint with the bucket in its host name, if the operator asked for that style.
fn virtual_host(settings: &Settings) -> Option<String> {
    if !settings.is_on("virtual_hosted_style_request") {
        return None;
    }

    let endpoint = settings.get("endpoint")?;
    let mut url = Url::parse(endpoint).ok()?;
    let host = format!("{}.{}", settings.uri.bucket(), url.host_str()?);
    url.set_host(Some(&host)).ok()?;
    Some(url.as_str().trim_end_matches('/').to_string())
}

/// Turns off the library's retries, which would go on for three minutes. Our `Store` makes the retries instead.
fn no_retries() -> RetryConfig {
    RetryConfig {
        max_retries: 0,
        ..RetryConfig::default()
    }
}

fn authenticate<T: 'static>(provider: &Arc<dyn CredentialProvider<Credential = T>>) -> Authenticate {
    let provider = Arc::clone(provider);
    Box::new(move || {
        let provider = Arc::clone(&provider);
        Box::pin(async move { provider.get_credential().await.map(drop) })
    })
}
