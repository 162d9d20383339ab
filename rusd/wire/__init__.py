"""The client-facing network layer: gRPC over HTTP/2, and plain (non-gRPC) HTTP.

`server` serves network clients, and `inprocess` serves callers inside this process. The package
treats messages as opaque bytes and knows nothing about etcd's API.
"""
