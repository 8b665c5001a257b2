//! `RotateCa` starts to replace the built-in certificate authority (CA), which signs the certificates for TLS between
//! nodes. The members do the rest, and `DescribeCa` shows their progress.

use bristlecone_proto::admin::{RotateCaRequest, RotateCaResponse};
use bristlecone_proto::node::peer_credentials_change;
use tokio::time::Instant;

use super::{Admin, Result};

pub(crate) async fn rotate_ca(admin: &Admin, request: RotateCaRequest, deadline: Instant) -> Result<RotateCaResponse> {
    admin
        .change_peer_credentials(
            peer_credentials_change::Kind::StartRotation(request.keep_tokens),
            deadline,
        )
        .await?;
    // The caller goes on to watch this node's view, which must not show the previous rotation as the latest.
    admin.meta.catch_up().await?;
    Ok(RotateCaResponse {})
}
