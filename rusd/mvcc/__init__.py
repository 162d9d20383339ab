"""The multi-version key-value store: revisions, ranges, transactions, compaction and watchers."""
