"""What can be wrong with a cluster, and what to do about it.

`problems.py` is the table of all problems. Each member finds its own and sends them in its report.
The member that serves `Overview.Members` adds those that compare members (`cluster_checks.py`).
`rusd doctor`, `rusd status`, the log, the metrics and the console render the result.

The commands import this package, so it must need none of the server's dependencies.
"""
