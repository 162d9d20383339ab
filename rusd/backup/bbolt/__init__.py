"""Reads and writes bbolt databases, the file format of etcd's backend and snapshots."""

from rusd.backup.bbolt.layout import BboltError
from rusd.backup.bbolt.reader import BboltDatabase
from rusd.backup.bbolt.writer import BucketItems, Buckets, FileLayout, measure, write

__all__ = [
    "BboltDatabase",
    "BboltError",
    "BucketItems",
    "Buckets",
    "FileLayout",
    "measure",
    "write",
]
