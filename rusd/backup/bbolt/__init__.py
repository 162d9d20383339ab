"""Reads and writes bbolt databases, the file format of etcd's backend and snapshots."""

from rusd.backup.bbolt.layout import BboltError
from rusd.backup.bbolt.reader import Database
from rusd.backup.bbolt.writer import Buckets, Items, Layout, measure, write

__all__ = ["BboltError", "Buckets", "Database", "Items", "Layout", "measure", "write"]
