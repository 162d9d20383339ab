"""The Raft consensus algorithm, without I/O, clocks, threads or its own source of randomness.

"Paper" in this package refers to Ongaro and Ousterhout, "In Search of an Understandable Consensus
Algorithm" (2014), and "thesis" to Ongaro, "Consensus: Bridging Theory and Practice" (2014).
"""
