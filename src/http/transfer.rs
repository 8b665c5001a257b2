//! Moves the bodies of one request and its response, within the memory budget.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_machine::reply::{code, invalid_argument, plain};
use bristlecone_proto::entity::Rejection;
use bytes::Bytes;
use http::request::Parts;
use http_body_util::Full;
use tokio::time::timeout;
use tonic::body::Body;

use crate::connection::{Client, Running, Unsent, UploadError, Uploads};
use crate::memory::{Account, Charge, Tenant};

/// Time that a client has to send a body.
const UPLOAD_TIME_MAX: Duration = Duration::from_secs(30);

/// The unread body of a request, and the resources that its response holds.
#[derive(Debug)]
pub(crate) struct Transfer {
    body: Body,
    uploads: Arc<Uploads>,
    client: Option<Client>,
    running: Option<Running>,
    charge: Option<Charge>,
}

impl Transfer {
    pub fn new(head: &Parts, body: Body, uploads: Arc<Uploads>) -> Self {
        Self { body, uploads, client: head.extensions.get::<Client>().cloned(), running: None, charge: None }
    }

    /// Reads the whole body. Call it only once the caller is authenticated, because from then on the connection is busy
    /// and cannot be evicted, unless `is_guest` is set. The returned bytes are no longer charged.
    ///
    /// # Errors
    /// The body has more than `bytes_max` bytes, or arrives too slowly (`DEADLINE_EXCEEDED`), or memory is short
    /// (`RESOURCE_EXHAUSTED`).
    pub async fn read(&mut self, bytes_max: usize, is_guest: bool) -> Result<Bytes, UploadError> {
        let upload = self.uploads.receive(self.tenant(), std::mem::take(&mut self.body), bytes_max);
        let too_slow = |_| plain(code::DEADLINE_EXCEEDED, "the request body did not arrive in time");
        let body = timeout(UPLOAD_TIME_MAX, upload).await.map_err(too_slow)??;
        self.running = self.client.clone().map(|client| client.begin_call(is_guest));
        Ok(body)
    }

    /// Like [`Self::read`], with the errors of the JSON API.
    ///
    /// # Errors
    /// The same, and `INVALID_ARGUMENT` for a body that is too large.
    pub async fn read_json(&mut self, bytes_max: usize, is_guest: bool) -> Result<Bytes, Rejection> {
        self.read(bytes_max, is_guest).await.map_err(|error| match error {
            UploadError::TooLarge => invalid_argument("http: request body too large"),
            UploadError::Rejected(rejection) => rejection,
        })
    }

    /// Holds the charge for the response until it is sent. Without one, the response is charged to the connection.
    pub fn hold(&mut self, charge: Charge) {
        self.charge = Some(charge);
    }

    /// Ties the response to its charge, and limits the time that the client has to read it.
    pub fn send(mut self, response: http::Response<Bytes>, responses: &Account) -> http::Response<Body> {
        let charge = self.charge.take().unwrap_or_else(|| responses.charge(self.tenant(), response.body().len()));
        let running = self.running.or_else(|| self.client.map(|client| client.begin_call(true)));
        let unsent = Unsent::new(charge, running);
        response.map(|body| Body::new(Full::new(unsent.tie(body))))
    }

    fn tenant(&self) -> Tenant {
        self.client.as_ref().map_or(Tenant::NONE, Client::tenant)
    }
}
