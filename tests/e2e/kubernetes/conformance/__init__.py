"""Kubernetes' own conformance tests, on rusd and on etcd."""
