//! The Nexus protocol over HTTP: payloads, failures, links and completion tokens.
