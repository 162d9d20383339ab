apiVersion: v2
name: rusd
description: An etcd-compatible key-value store that manages its own membership. It can replace Bitnami's etcd chart.
type: application
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.26.0-0"
keywords: [etcd, key-value, raft]
annotations:
  artifacthub.io/license: Apache-2.0
