"""Backup and restore, in etcd's snapshot file format.

`writer` exports a member's database as a bbolt file, `restore` creates a data directory from such a
file, and `schema` describes etcd's buckets. `salvage` extracts a snapshot from a corrupt data
directory. Continuous backup and point-in-time recovery are in `rusd.extensions.archive`.
"""
