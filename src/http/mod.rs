//! The HTTP server: the JSON API, its OpenAPI document, and the Nexus routes.
