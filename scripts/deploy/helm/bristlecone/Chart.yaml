apiVersion: v2
name: bristlecone
description: A durable-workflow server that speaks Temporal's public gRPC API and needs no database
type: application
# Both equal the version in Cargo.toml.
version: 0.1.0
appVersion: "0.1.0"
kubeVersion: ">=1.27.0-0"
keywords: [workflow, temporal, durable-execution]
annotations:
  artifacthub.io/license: MIT OR Apache-2.0
