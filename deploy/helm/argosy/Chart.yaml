apiVersion: v2
name: argosy
description: A replicated OCI registry
type: application
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.25.0-0"
keywords: [oci, registry, raft]
