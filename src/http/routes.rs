//! The routes of the JSON API, read from the `google.api.http` annotations of Temporal's services.

use std::sync::OnceLock;

use bristlecone_storage::runtime::compute;
use http::Method;
use prost_reflect::{DynamicMessage, MethodDescriptor, Value};

use crate::frontend::rpcs::{OPERATOR_SERVICE, WORKFLOW_SERVICE};
use crate::proto_json;

/// The methods that the API's annotations use, each with the field of `google.api.HttpRule` that holds its path.
const METHODS: [(Method, &str); 3] = [(Method::GET, "get"), (Method::POST, "post"), (Method::DELETE, "delete")];

/// One way to call an RPC.
#[derive(Debug, Clone)]
pub(super) struct Route {
    pub method: Method,
    /// The path, with the names of request fields in braces.
    pub template: String,
    pub rpc: MethodDescriptor,
    /// Whether the request is in the body. Otherwise it is in the query string.
    pub has_body: bool,
}

/// A route that matches a path, with the name and the still escaped value of each parameter.
#[derive(Debug)]
pub(super) struct Match<'a> {
    pub route: &'static Route,
    pub parameters: Vec<(&'static str, &'a str)>,
}

/// All routes, indexed by method and path.
pub(super) struct Routes {
    pub all: Vec<Route>,
    routers: Vec<(Method, matchit::Router<Route>)>,
}

impl Routes {
    /// Returns the routes. The first call builds them, so a node whose HTTP port is unused saves their memory.
    pub fn get() -> &'static Self {
        static ROUTES: OnceLock<Routes> = OnceLock::new();
        ROUTES.get().unwrap_or_else(|| compute(|| ROUTES.get_or_init(Self::build)))
    }

    /// Finds the route of a request. `path` is matched before it is unescaped, so a parameter may contain `%2F`.
    pub fn find<'a>(&'static self, method: &Method, path: &'a str) -> Option<Match<'a>> {
        let (_, router) = self.routers.iter().find(|(own, _)| own == method)?;
        let found = router.at(path).ok()?;
        Some(Match { route: found.value, parameters: found.params.iter().collect() })
    }

    /// Returns whether a route of any method has this path.
    pub fn has_path(&self, path: &str) -> bool {
        self.routers.iter().any(|(_, router)| router.at(path).is_ok())
    }

    fn build() -> Self {
        let pool = proto_json::pool();
        let annotation = pool.get_extension_by_name("google.api.http").expect("the API imports the annotation");
        let mut all = Vec::new();
        for service in
            pool.services().filter(|service| [WORKFLOW_SERVICE, OPERATOR_SERVICE].contains(&service.full_name()))
        {
            for rpc in service.methods() {
                add_rule(&rpc, &rpc.options().get_extension(&annotation), &mut all);
            }
        }
        let routers = METHODS.map(|(method, _)| {
            let mut router = matchit::Router::new();
            for route in all.iter().filter(|route| route.method == method) {
                router.insert(&route.template, route.clone()).expect("the API's routes do not conflict");
            }
            (method, router)
        });
        Self { all, routers: routers.into() }
    }
}

impl Route {
    /// Returns the names of the fields in the path, such as `execution.workflow_id`.
    pub fn path_fields(&self) -> impl Iterator<Item = &str> {
        self.template.split('/').filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'))
    }

    /// Returns the path of the RPC in gRPC.
    pub fn grpc_path(&self) -> String {
        format!("/{}/{}", self.rpc.parent_service().full_name(), self.rpc.name())
    }
}

/// Adds the routes of a `google.api.HttpRule`.
fn add_rule(rpc: &MethodDescriptor, rule: &Value, routes: &mut Vec<Route>) {
    let Some(rule) = rule.as_message() else { return };
    for (method, field) in METHODS {
        if let Some(template) = text(rule, field) {
            routes.push(Route { method, template, rpc: rpc.clone(), has_body: text(rule, "body").is_some() });
        }
    }
    let others = rule.get_field_by_name("additional_bindings");
    for other in others.as_deref().and_then(Value::as_list).unwrap_or_default() {
        add_rule(rpc, other, routes);
    }
}

fn text(message: &DynamicMessage, field: &str) -> Option<String> {
    message.get_field_by_name(field)?.as_str().filter(|text| !text.is_empty()).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::json::append_path;

    #[test]
    fn every_route_is_found_and_names_fields_of_its_request() {
        let routes = Routes::get();
        assert!(routes.all.len() > 200);
        for route in &routes.all {
            let found = routes.find(&route.method, &route.template).expect(&route.template);
            assert_eq!(found.route.rpc, route.rpc);
            assert_eq!(route.has_body, route.method == Method::POST, "{}", route.template);
            assert!(found.parameters.iter().map(|(name, _)| *name).eq(route.path_fields()), "{}", route.template);
            for name in route.path_fields() {
                let mut encoded = Vec::new();
                append_path(&route.rpc.input(), name, "value", &mut encoded).expect(name);
                let request = DynamicMessage::decode(route.rpc.input(), &*encoded).expect(name);
                assert!(serde_json::to_string(&request).expect("JSON").contains("\"value\""), "{name}");
            }
        }
    }
}
