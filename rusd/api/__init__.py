"""etcd's gRPC services, which validate requests, propose writes and serve reads."""
