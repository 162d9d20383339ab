"""Runs Raft on one member: proposals, the WAL, applying entries, reads, leases and snapshots."""
