"""The multi-version store: its rows, key index, caches, history and compaction."""
