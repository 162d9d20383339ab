"""Bytes to calls and back: gRPC over HTTP/2, and plain HTTP, for servers (`server`) and for calls
from inside the process (`loopback`). Knows no etcd message.
"""
