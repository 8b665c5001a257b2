//! `TestService`, through which the SDKs' time-skipping test environments control the server's clock.
//!
//! # Contract
//! Only a node with a [`TestClock`] has this service. Any other node responds with `UNIMPLEMENTED` and omits it from
//! reflection.

use std::borrow::Cow;
use std::sync::Arc;

use bristlecone_engine::shard::{TestClock, Unbalanced};
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::reply::{failed_precondition, invalid_argument};
use bristlecone_proto::temporal::api::testservice::v1::{GetCurrentTimeResponse, SleepRequest, SleepUntilRequest};
use bristlecone_proto::time::{UnixNanos, duration_nanos, nanos, timestamp};
use bristlecone_proto::{API_DESCRIPTORS, Message};
use bytes::Bytes;
use futures::FutureExt;
use prost_types::FileDescriptorSet;
use tonic::body::Body;

use super::codec;
use crate::frontend::rpcs::SMALL_REQUEST_BYTES_MAX;
use crate::frontend::rpcs::routes::{Route, TEST_SERVICE};
use crate::frontend::{Frontend, Result, errors};

const PACKAGE: &str = "temporal.api.testservice.v1";

/// A call of the service on a node that has it.
pub(super) struct TestCall {
    frontend: Frontend,
    clock: Arc<TestClock>,
    method: &'static str,
}

/// Returns the descriptors of the parts of Temporal's API that this node serves.
pub(super) fn served_descriptors(has_test_service: bool) -> Cow<'static, [u8]> {
    if has_test_service {
        return API_DESCRIPTORS.into();
    }
    let mut set = FileDescriptorSet::decode(API_DESCRIPTORS).expect("the descriptors are generated at build time");
    set.file.retain(|file| file.package() != PACKAGE);
    set.encode_to_vec().into()
}

impl TestCall {
    /// Returns the call that a request for `route` makes, or `None` if it is not for this node's test service.
    pub fn of(frontend: &Frontend, route: &Route) -> Option<Self> {
        if route.method.service != TEST_SERVICE {
            return None;
        }
        let clock = Arc::clone(frontend.test_clock()?);
        Some(Self {
            frontend: frontend.clone(),
            clock,
            method: route.method.name,
        })
    }

    /// Handles the call.
    pub async fn serve(self, request: http::Request<Body>) -> http::Response<Body> {
        codec::serve(
            request,
            SMALL_REQUEST_BYTES_MAX,
            Box::new(|message| self.handle(message).boxed()),
        )
        .await
    }

    async fn handle(self, request: Bytes) -> Result<Vec<u8>> {
        match self.method {
            "LockTimeSkipping" => self.clock.lock(),
            "UnlockTimeSkipping" => self.clock.unlock().map_err(unbalanced)?,
            "Sleep" => self.sleep_until(self.end_of(&decode(request)?), false).await?,
            "UnlockTimeSkippingWithSleep" => self.sleep_until(self.end_of(&decode(request)?), true).await?,
            "SleepUntil" => {
                let SleepUntilRequest { timestamp } = decode(request)?;
                self.sleep_until(timestamp.as_ref().map_or(0, nanos), false).await?;
            }
            "GetCurrentTime" => {
                return Ok(GetCurrentTimeResponse {
                    time: Some(timestamp(self.clock.now())),
                }
                .encode_to_vec());
            }
            other => return Err(errors::unimplemented(other)),
        }
        // The other responses have no fields.
        Ok(Vec::new())
    }

    fn end_of(&self, sleep: &SleepRequest) -> UnixNanos {
        self.clock.now().saturating_add(duration_nanos(sleep.duration.as_ref()))
    }

    async fn sleep_until(&self, end: UnixNanos, unlocks: bool) -> Result<()> {
        let slept = self
            .frontend
            .unless_draining(self.clock.sleep_until(end, unlocks))
            .await;
        slept.ok_or_else(errors::stopping)?.map_err(unbalanced)
    }
}

fn decode<M: Message + Default>(request: Bytes) -> Result<M> {
    M::decode(request).map_err(|error| invalid_argument(error.to_string()))
}

fn unbalanced(error: Unbalanced) -> Rejection {
    failed_precondition(error.to_string())
}

#[cfg(test)]
mod tests {
    use prost_reflect::DescriptorPool;

    use super::*;

    #[test]
    fn reflection_has_the_service_only_where_it_is_served() {
        let methods = |has_test_service| {
            let pool = DescriptorPool::decode(&*served_descriptors(has_test_service)).expect("valid descriptors");
            pool.get_service_by_name(TEST_SERVICE)
                .map(|service| service.methods().count())
        };
        let declared = crate::frontend::rpcs::routes::all().filter(|route| route.method.service == TEST_SERVICE);
        assert_eq!([methods(true), methods(false)], [Some(declared.count()), None]);
    }
}
