"""The TLA+ specification of rusd's Raft, and the program that checks it."""
