apiVersion: v2
name: kodiak
description: An S3 and Swift object store, as one node or as a cluster with replicas or erasure coding
type: application
version: 0.5.0
appVersion: "0.5.0"
kubeVersion: ">=1.25.0-0"
