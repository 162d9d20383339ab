"""Decides every voluntary change of the leader (decision 0088).

`links.py` measures the links between members, `ranking.py` compares voters, and `policy.py` acts.
Raft's safety depends on none of this: a wrong decision costs one election.
"""
