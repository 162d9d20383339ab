"""The differential load test: whatever honest workload etcd serves, rusd must serve."""
