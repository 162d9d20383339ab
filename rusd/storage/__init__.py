"""On-disk state of a member: the data directory, the WAL and the RocksDB backend.

The durability invariants are stated in `datadir`, `wal` and `engine`.
"""
