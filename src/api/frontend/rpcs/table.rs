//! Declares every call that a client can make, one row each. The API port and the console serve no other call.
//!
//! `workflows.rs`, `operator.rs` and `admin.rs` have the RPCs, which take the path in `admission.rs` whether they
//! arrive by gRPC, as JSON or from the console, and whether they run here or are forwarded to Temporal. `routes.rs` has
//! the calls that their transport serves itself. Tests compare the rows with the descriptors of all services.
//! `grpc/temporal_admin.rs` gives two rows of the operator service a second path, for `tctl admin`.
//!
//! # Columns
//! | Column | Meaning |
//! | --- | --- |
//! | `types` | The request and response messages. |
//! | `handler` | The module with `async fn handle(Frontend, Call, Request) -> Result<Response>`. For the admin service, a function and the fields of [`admin_service::Arguments`] that it takes. |
//! | `status` | How completely the RPC is supported; see [`RpcStatus`]. |
//! | `moving` | How a call is routed while its namespace is being migrated; see [`WhileMoving`]. |
//! | `permission` | What the caller needs, as in Temporal; see [`Requirement`]. `or` names a narrower role that is enough too. |
//! | `target` | A function of [`targets`], if the request has a task token or a namespace id, or is audited `IfTargeted`. |
//! | `audit` | Which calls are recorded; see [`Audit`]. `audited_fields.rs` takes the fields from the request. |
//! | `response` | How the memory of the response is charged; see [`ResponseCost`]. |
//! | `request_bytes_max` | Optional: a size limit other than that of the service. |
//! | `scope` | `Namespace` if the request names an existing namespace, `Optional` if it may, otherwise `Cluster`. |
//! | `quota`, `priority`, `metadata`, `long_poll` | How calls are admitted; see [`Policy`] and [`Quota`]. |
//! | `held` | Optional: how a held cluster treats a call that needs `NamespaceWrite`; see [`WhileHeld`]. |
//!
//! An RPC under `disabled` has no handler and returns the rejection from the named function of [`disabled`]. An RPC
//! under `unimplemented` returns `UNIMPLEMENTED`. Both declare a permission and an audit rule, which apply first.

use bristlecone_base::token::Tokens;
use bristlecone_proto::Priority;

use super::{
    ADMIN_SERVICE, Action, LongPoll, MetadataAccess, OPERATOR_SERVICE, Policy, ResponseCost, Rpc, RpcRequest,
    RpcStatus, Targeted, WORKFLOW_SERVICE, WhileHeld, WhileMoving, disabled, targets,
};
use crate::auth::{Audit, Method, Requirement, Roles};
use crate::frontend::authorization::Target;
use crate::frontend::rates::Quota;
use crate::frontend::{Call, Frontend, Result, admin_service, encoded, errors, operator_service, workflow_service};

macro_rules! rpcs {
    (
        $service:ident in $handlers:ident {$(
            $name:ident {
                types: $request:ident => $response:ident,
                handler: $handler:ident $(($($argument:ident),*))?, status: $status:ident $(($missing:literal))?,
                moving: $moving:ident,
                permission: $permission:ident $(or $narrow:ident)?, $(target: $target:ident $(($field:ident))?,)?
                audit: $audit:ident,
                response: $cost:ident $(($reserved:expr))?, $(request_bytes_max: $bytes_max:expr,)?
                scope: $scope:ident, quota: $quota:ident $(($level:literal))?, priority: $priority:ident,
                metadata: $metadata:ident, long_poll: $long_poll:ident, $(held: $held:ident,)?
            }
        )*}
        $(disabled { $($disabled:ident: $disabled_permission:ident, $disabled_audit:ident, $rejection:ident;)* })?
        $(unimplemented { $($missing_rpc:ident: $missing_permission:ident, $missing_audit:ident;)* })?
    ) => {
        pub(super) static RPCS: &[Rpc] = &[
            $(Rpc {
                service: $service,
                name: stringify!($name),
                status: RpcStatus::$status $(($missing))?,
                requirement: Requirement::$permission,
                narrow_role: rpcs!(@option $(Roles::$narrow)?),
                audit: Audit::$audit,
                request_bytes_max: rpcs!(@option $($bytes_max)?),
                while_moving: WhileMoving::$moving,
                while_held: rpcs!(@held $($held)?),
                action: Action::Handle(
                    Policy {
                        quota: Quota::$quota $(($level))?,
                        priority: Priority::$priority,
                        response: ResponseCost::$cost $(($reserved))?,
                        metadata: MetadataAccess::$metadata,
                        long_poll: LongPoll::$long_poll,
                    },
                    |call, bytes| encoded::handle(bytes, call, |call, request: $request| {
                        call.begin_trace(&request, request.target_namespace());
                        call.handle(request)
                    }),
                ),
            },)*
            $($(Rpc::rejected(
                $service,
                stringify!($disabled),
                (Requirement::$disabled_permission, Audit::$disabled_audit),
                (RpcStatus::Off, disabled::$rejection),
            ),)*)?
            $($(Rpc::rejected(
                $service,
                stringify!($missing_rpc),
                (Requirement::$missing_permission, Audit::$missing_audit),
                (RpcStatus::Unimplemented, errors::unimplemented),
            ),)*)?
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
                rpcs!(@handle $long_poll $handlers::$handler $(($($argument),*))?, frontend, call, self)
            }
        })*
    };
    (@handle Never $module:ident::$handler:ident ($($taken:ident),*), $frontend:expr, $call:expr, $request:expr) => {
        async move {
            let _arguments = $module::Arguments::new(&$frontend, &$call, $request);
            $module::$handler($frontend.admin(), $(_arguments.$taken),*).await
        }
    };
    (@handle Never $module:ident::$handler:ident, $($argument:expr),*) => { $module::$handler::handle($($argument),*) };
    (@handle $waits:ident $module:ident::$handler:ident, $($argument:expr),*) => {
        crate::frontend::long_poll::serve($($argument),*, $module::$handler::handle)
    };
    (@option) => { None };
    (@option $value:expr) => { Some($value) };
    (@namespace Optional $request:expr) => { Some($request.namespace.as_str()).filter(|name| !name.is_empty()) };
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

mod admin;
mod operator;
pub mod routes;
mod workflows;

/// Returns every RPC of the workflow, operator and admin services.
pub fn all() -> impl Iterator<Item = &'static Rpc> {
    workflows::RPCS.iter().chain(operator::RPCS).chain(admin::RPCS)
}
