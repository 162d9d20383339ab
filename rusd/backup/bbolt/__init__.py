"""Reads and writes bbolt databases: the file format in which etcd keeps its data."""

from rusd.backup.bbolt.layout import BboltError
from rusd.backup.bbolt.reader import Database
from rusd.backup.bbolt.writer import Buckets, Items, Layout, measure, write

__all__ = ["BboltError", "Buckets", "Database", "Items", "Layout", "measure", "write"]
