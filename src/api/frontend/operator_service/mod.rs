//! Handlers for `temporal.api.operatorservice.v1.OperatorService`, one file per RPC.

pub mod add_search_attributes;
pub mod create_nexus_endpoint;
pub mod delete_namespace;
pub mod delete_nexus_endpoint;
pub mod describe_namespace_restore;
pub mod get_nexus_endpoint;
pub mod list_clusters;
pub mod list_nexus_endpoints;
pub mod list_search_attributes;
pub mod remove_search_attributes;
pub mod restore_namespace;
pub mod soft_delete_namespace;
pub mod update_nexus_endpoint;
