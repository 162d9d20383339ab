"""The peer transport: Raft messages, RPCs and snapshot streams between members."""
