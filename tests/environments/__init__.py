"""Compares rusd with etcd under DNS faults, address families, names and certificates."""
