//! Describes the JSON API in OpenAPI 2 and OpenAPI 3, generated from its routes and the API's descriptors. The HTTP
//! port serves the documents at `/swagger.json` and `/openapi.yaml`.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use bristlecone_runtime::compute;
use bytes::Bytes;
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value, json};

use super::json::{PAYLOAD, PAYLOADS, nested_type};
use super::routes::{Route, Routes};
use crate::frontend::SERVER_VERSION;

/// Query parameters are listed down to this level of nested messages.
const QUERY_LEVELS_MAX: usize = 4;
const STATUS: &str = "google.rpc.Status";

/// A version of the OpenAPI specification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Version {
    Two,
    Three,
}

struct Builder {
    version: Version,
    /// The schemas of the messages that were referenced so far, by full name.
    schemas: Map<String, Value>,
}

impl Version {
    /// Returns the version of the document that Temporal serves at `path`.
    pub fn at(path: &str) -> Option<Self> {
        match path {
            "/swagger.json" => Some(Self::Two),
            "/openapi.yaml" => Some(Self::Three),
            _ => None,
        }
    }

    pub fn media_type(self) -> &'static str {
        if self == Self::Two {
            "application/json"
        } else {
            "application/yaml"
        }
    }

    /// Returns the document. Both versions are written as JSON, which is also valid YAML.
    pub fn document(self) -> Bytes {
        static TWO: OnceLock<Bytes> = OnceLock::new();
        static THREE: OnceLock<Bytes> = OnceLock::new();
        let cached = if self == Self::Two { &TWO } else { &THREE };
        let build = || {
            Bytes::from(format!(
                "{:#}\n",
                Builder {
                    version: self,
                    schemas: Map::new()
                }
                .document()
            ))
        };
        cached
            .get()
            .unwrap_or_else(|| compute(|| cached.get_or_init(build)))
            .clone()
    }
}

impl Builder {
    fn document(mut self) -> Value {
        let mut paths: BTreeMap<String, Map<String, Value>> = BTreeMap::new();
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for route in &Routes::get().all {
            let name = route.rpc.name();
            let count = counts.entry(name).and_modify(|count| *count += 1).or_insert(1);
            let id = if *count == 1 {
                name.to_owned()
            } else {
                format!("{name}{count}")
            };
            let path = route.path_fields().fold(route.template.clone(), |path, field| {
                path.replace(&format!("{{{field}}}"), &format!("{{{}}}", parameter_name(field)))
            });
            paths
                .entry(path)
                .or_default()
                .insert(route.method.as_str().to_lowercase(), self.operation(route, &id));
        }
        let info = json!({ "title": "Temporal HTTP API", "version": SERVER_VERSION });
        let media = ["application/json"];
        let security = json!([{}, { "bearer": [] }]);
        match self.version {
            Version::Two => json!({
                "swagger": "2.0", "info": info, "consumes": media, "produces": media, "paths": paths,
                "definitions": self.schemas, "security": security,
                "securityDefinitions": { "bearer": { "type": "apiKey", "in": "header", "name": "Authorization" } },
            }),
            Version::Three => json!({
                "openapi": "3.0.3", "info": info, "paths": paths, "security": security,
                "components": {
                    "schemas": self.schemas,
                    "securitySchemes": { "bearer": { "type": "http", "scheme": "bearer" } },
                },
            }),
        }
    }

    fn operation(&mut self, route: &Route, id: &str) -> Value {
        let in_path = |field| self.parameter(parameter_name(field), "path", json!({ "type": "string" }));
        let mut parameters: Vec<Value> = route.path_fields().map(in_path).collect();
        let mut operation = Map::new();
        if route.has_body {
            let request = self.message(&route.rpc.input());
            let mut body = self.body("The request. Fields in the path take precedence.", request);
            if self.version == Version::Two {
                body.extend([("name".into(), json!("body")), ("in".into(), json!("body"))]);
                parameters.push(body.into());
            } else {
                operation.insert("requestBody".into(), body.into());
            }
        } else {
            self.add_query_parameters(route, &route.rpc.input(), &[], &mut parameters);
        }
        let output = route.rpc.output();
        let response = self.message(&output);
        let status = output
            .parent_pool()
            .get_message_by_name(STATUS)
            .map_or(json!({}), |status| self.message(&status));
        let responses = json!({ "200": self.body("Success.", response), "default": self.body("An error.", status) });
        operation.extend([
            ("operationId".into(), json!(id)),
            ("tags".into(), json!([route.rpc.parent_service().name()])),
            ("parameters".into(), parameters.into()),
            ("responses".into(), responses),
        ]);
        operation.into()
    }

    fn add_query_parameters(
        &mut self,
        route: &Route,
        message: &MessageDescriptor,
        parents: &[FieldDescriptor],
        parameters: &mut Vec<Value>,
    ) {
        for field in message.fields() {
            let path: Vec<FieldDescriptor> = parents.iter().chain([&field]).cloned().collect();
            let dotted = |name: fn(&FieldDescriptor) -> &str| path.iter().map(name).collect::<Vec<_>>().join(".");
            match nested_type(&field) {
                Some(_) if field.is_list() || field.is_map() || path.len() == QUERY_LEVELS_MAX => {}
                Some(nested) => self.add_query_parameters(route, &nested, &path, parameters),
                None if route.path_fields().any(|bound| bound == dotted(FieldDescriptor::name)) => {}
                None => {
                    let schema = self.field(&field);
                    parameters.push(self.parameter(&dotted(FieldDescriptor::json_name), "query", schema));
                }
            }
        }
    }

    fn parameter(&self, name: &str, place: &str, schema: Value) -> Value {
        let mut parameter = match (self.version, schema) {
            (Version::Two, Value::Object(schema)) => schema,
            (_, schema) => Map::from_iter([("schema".to_owned(), schema)]),
        };
        if parameter.contains_key("items") {
            parameter.insert("collectionFormat".into(), json!("multi"));
        }
        let is_required = place == "path";
        parameter.extend([
            ("name".into(), json!(name)),
            ("in".into(), json!(place)),
            ("required".into(), json!(is_required)),
        ]);
        parameter.into()
    }

    fn body(&self, description: &str, schema: Value) -> Map<String, Value> {
        let content = match self.version {
            Version::Two => ("schema".to_owned(), schema),
            Version::Three => (
                "content".to_owned(),
                json!({ "application/json": { "schema": schema } }),
            ),
        };
        Map::from_iter([("description".to_owned(), json!(description)), content])
    }

    fn field(&mut self, field: &FieldDescriptor) -> Value {
        match field.kind() {
            Kind::Message(entry) if entry.is_map_entry() => {
                json!({ "type": "object", "additionalProperties": self.field(&entry.map_entry_value_field()) })
            }
            kind if field.is_list() => json!({ "type": "array", "items": self.kind(&kind) }),
            kind => self.kind(&kind),
        }
    }

    fn kind(&mut self, kind: &Kind) -> Value {
        let (name, format) = match kind {
            Kind::Message(message) => return self.message(message),
            Kind::Enum(values) => {
                let names: Vec<String> = values.values().map(|value| value.name().to_owned()).collect();
                return json!({ "type": "string", "enum": names });
            }
            Kind::Bool => return json!({ "type": "boolean" }),
            Kind::String => return json!({ "type": "string" }),
            Kind::Bytes => ("string", "byte"),
            Kind::Float => ("number", "float"),
            Kind::Double => ("number", "double"),
            Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => ("integer", "int32"),
            Kind::Uint32 | Kind::Fixed32 => ("integer", "int64"),
            Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => ("string", "int64"),
            Kind::Uint64 | Kind::Fixed64 => ("string", "uint64"),
        };
        json!({ "type": name, "format": format })
    }

    /// Returns the schema of a well-known type, or a reference to the schema of any other message.
    fn message(&mut self, message: &MessageDescriptor) -> Value {
        let name = message.full_name();
        match name {
            "google.protobuf.Timestamp" => return json!({ "type": "string", "format": "date-time" }),
            "google.protobuf.Duration" => return json!({ "type": "string", "pattern": r"^-?\d+(\.\d+)?s$" }),
            "google.protobuf.FieldMask" => return json!({ "type": "string" }),
            "google.protobuf.DoubleValue" => return self.kind(&Kind::Double),
            "google.protobuf.Any" => return json!({ "type": "object", "additionalProperties": true }),
            PAYLOAD => return json!({ "description": "Any JSON value, or an object with `metadata` and `data`." }),
            PAYLOADS => return json!({ "description": "An array of payloads, or an object with one in `payloads`." }),
            _ => {}
        }
        if !self.schemas.contains_key(name) {
            // The placeholder ends the recursion of a message that contains itself.
            self.schemas.insert(name.to_owned(), Value::Null);
            let property = |field: FieldDescriptor| (field.json_name().to_owned(), self.field(&field));
            let properties: Map<String, Value> = message.fields().map(property).collect();
            self.schemas
                .insert(name.to_owned(), json!({ "type": "object", "properties": properties }));
        }
        let section = if self.version == Version::Two {
            "definitions"
        } else {
            "components/schemas"
        };
        json!({ "$ref": format!("#/{section}/{name}") })
    }
}

/// Shortens a field's dotted name. OpenAPI requires that all methods of a path use the same names for its parameters.
fn parameter_name(field: &str) -> &str {
    field.rsplit('.').next().unwrap_or(field)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_documents_have_every_route_and_no_dangling_reference() {
        for version in [Version::Two, Version::Three] {
            let text = String::from_utf8(version.document().into()).expect("UTF-8");
            let document: Value = serde_json::from_str(&text).expect("JSON");
            let paths = document["paths"].as_object().expect("paths");
            let operations = paths
                .values()
                .flat_map(|path| path.as_object().expect("methods").values());
            let ids: BTreeSet<_> = operations.map(|operation| operation["operationId"].as_str()).collect();
            assert_eq!(ids.len(), Routes::get().all.len());
            let shape = |path: &String| {
                path.split('/')
                    .filter(|part| !part.starts_with('{'))
                    .collect::<String>()
            };
            let shapes: BTreeSet<_> = paths
                .keys()
                .map(|path| (shape(path), path.matches('{').count()))
                .collect();
            assert_eq!(
                shapes.len(),
                paths.len(),
                "two paths differ only in the names of their parameters"
            );
            for reference in text
                .split("\"$ref\": \"#")
                .skip(1)
                .filter_map(|rest| rest.split('"').next())
            {
                assert!(document.pointer(reference).is_some_and(Value::is_object), "{reference}");
            }
        }
    }
}
