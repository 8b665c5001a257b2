//! Declares every RPC of Temporal's API, one row each, in the two files of `table/`.
//!
//! # Columns
//! | Column | Meaning |
//! | --- | --- |
//! | `types` | The request and response messages. |
//! | `handler` | The module with `async fn handle(Frontend, Call, Request) -> Result<Response>`. |
//! | `status` | How completely the RPC is supported; see [`RpcStatus`]. |
//! | `permission` | What the caller needs; see [`Requirement`]. It is the same as in Temporal. |
//! | `target` | A function of [`targets`], if the request has a task token, a namespace id or ids to audit. |
//! | `scope` | `Namespace` if the request names an existing namespace, otherwise `Cluster`. |
//! | `quota`, `priority`, `metadata`, `long_poll` | How calls are admitted; see [`Policy`]. |
//! | `held` | Optional: how a held cluster treats a call that needs `NamespaceWrite`; see [`WhileHeld`]. |
//!
//! An RPC under `disabled` has no handler and returns the rejection from the named function of [`disabled`]. An RPC
//! under `unimplemented` returns `UNIMPLEMENTED`. Both declare a permission too, which is checked first. A test checks
//! that the table covers the whole API.

use bristlecone_base::memory::Priority;
use bristlecone_base::token::Tokens;

use super::{
    Action, LongPoll, MetadataAccess, OPERATOR_SERVICE, Policy, Rpc, RpcRequest, RpcStatus, Targeted, WORKFLOW_SERVICE,
    WhileHeld, disabled, targets,
};
use crate::auth::Requirement;
use crate::frontend::authorization::Target;
use crate::frontend::rates::Quota;
use crate::frontend::{Call, Frontend, Result, encoded, errors, operator_service, workflow_service};

macro_rules! rpcs {
    (
        $service:ident in $handlers:ident {$(
            $name:ident {
                types: $request:ident => $response:ident,
                handler: $handler:ident, status: $status:ident $(($missing:literal))?,
                permission: $permission:ident, $(target: $target:ident $(($field:ident))?,)?
                scope: $scope:ident, quota: $quota:ident $(($level:literal))?, priority: $priority:ident,
                metadata: $metadata:ident, long_poll: $long_poll:ident, $(held: $held:ident,)?
            }
        )*}
        disabled { $($disabled:ident: $disabled_permission:ident, $rejection:ident;)* }
        $(unimplemented { $($unimplemented:ident: $unimplemented_permission:ident;)* })?
    ) => {
        pub(super) static RPCS: &[Rpc] = &[
            $(Rpc {
                service: $service,
                name: stringify!($name),
                status: RpcStatus::$status $(($missing))?,
                requirement: Requirement::$permission,
                while_held: rpcs!(@held $($held)?),
                action: Action::Handle(
                    Policy {
                        quota: Quota::$quota $(($level))?,
                        priority: Priority::$priority,
                        metadata: MetadataAccess::$metadata,
                        long_poll: LongPoll::$long_poll,
                    },
                    |call, bytes| encoded::handle(bytes, call, |call, request: $request| {
                        call.begin_trace(&request, request.target_namespace());
                        call.handle(request)
                    }),
                ),
            },)*
            $(Rpc {
                service: $service,
                name: stringify!($disabled),
                status: RpcStatus::Off,
                requirement: Requirement::$disabled_permission,
                while_held: WhileHeld::Rejected,
                action: Action::Reject(disabled::$rejection),
            },)*
            $($(Rpc {
                service: $service,
                name: stringify!($unimplemented),
                status: RpcStatus::Unimplemented,
                requirement: Requirement::$unimplemented_permission,
                while_held: WhileHeld::Rejected,
                action: Action::Reject(errors::unimplemented),
            },)*)?
        ];

        $(impl Targeted for $request {
            fn target_namespace(&self) -> Option<&str> {
                rpcs!(@namespace $scope self)
            }

            fn target(&self, _tokens: &Tokens) -> Target<'_> {
                let target = rpcs!(@target $(targets::$target(&(*self)$(.$field)?, _tokens))?);
                Target { name: rpcs!(@authorized $permission self), ..target }
            }
        })*

        $(impl RpcRequest for $request {
            type Response = $response;
            const RPC: &'static str = stringify!($name);

            fn handle(self, frontend: Frontend, call: Call) -> impl Future<Output = Result<$response>> + Send {
                rpcs!(@handle $long_poll $handlers::$handler::handle, frontend, call, self)
            }
        })*
    };
    (@handle Never $handler:path, $($argument:expr),*) => { $handler($($argument),*) };
    (@handle $waits:ident $handler:path, $($argument:expr),*) => {
        crate::frontend::long_poll::serve($($argument),*, $handler)
    };
    (@namespace Namespace $request:expr) => { Some($request.namespace.as_str()) };
    (@namespace Cluster $request:expr) => { None };
    (@held) => { WhileHeld::Rejected };
    (@held $held:ident) => { WhileHeld::$held };
    (@target) => { Target::default() };
    (@target $target:expr) => { $target };
    (@authorized NamespaceRead $request:expr) => { Some($request.namespace.as_str()) };
    (@authorized NamespaceWrite $request:expr) => { Some($request.namespace.as_str()) };
    (@authorized NamespaceAdmin $request:expr) => { Some($request.namespace.as_str()) };
    (@authorized $cluster_wide:ident $request:expr) => { None };
}

mod operator;
mod workflows;

/// Returns every RPC of the workflow service and the operator service.
pub fn all() -> impl Iterator<Item = &'static Rpc> {
    workflows::RPCS.iter().chain(operator::RPCS)
}
