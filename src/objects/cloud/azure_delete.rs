//! Deletes one blob in Azure with a plain request.
//!
//! `object_store` sends every deletion as a batch. Batches fail with several kinds of shared access signature, and hide
//! the status of each deletion inside a successful response.

use http::header::CONTENT_LENGTH;
use object_store::azure::{AzureAuthorizer, AzureCredentialProvider};
use object_store::client::{HttpClient, HttpRequestBody};
use object_store::path::Path;
use url::Url;

/// Deletes the blobs of one container.
pub(super) struct AzureDeleter {
    pub http: HttpClient,
    pub credentials: AzureCredentialProvider,
    pub account: String,
    /// The account's URL, without a trailing slash.
    pub endpoint: String,
    pub container: String,
}

impl AzureDeleter {
    pub async fn delete(&self, path: &Path) -> object_store::Result<()> {
        let mut url = Url::parse(&format!("{}/{}", self.endpoint, self.container)).map_err(failed)?;
        url.path_segments_mut()
            .map_err(|()| failed(url::ParseError::RelativeUrlWithoutBase))?
            .extend(path.parts());
        let request = http::Request::delete(url.as_str())
            .header(CONTENT_LENGTH, "0")
            .body(HttpRequestBody::empty());
        let mut request = request.map_err(failed)?;
        let credential = self.credentials.get_credential().await?;
        AzureAuthorizer::new(&credential, &self.account).try_authorize(&mut request)?;
        self.http.execute(request).await.map(drop).map_err(failed)
    }
}

fn failed(error: impl std::error::Error + Send + Sync + 'static) -> object_store::Error {
    object_store::Error::Generic {
        store: "Azure",
        source: Box::new(error),
    }
}
