"""Fuzzes the whole gRPC API with random requests.

`python -m tests.fuzz --calls 1000000` fuzzes an in-process member. `python -m tests.compat --kind
any` sends such requests to both rusd and etcd, and compares the responses. The package
`targets` fuzzes the parsers with bytes instead.
"""
