"""Sample applications that use etcd client libraries from PyPI.

Each runs in a separate process, because every library registers etcd's protobuf messages under the
same names.
"""
