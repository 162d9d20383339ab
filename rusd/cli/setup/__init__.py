"""The commands for the machines of a secure cluster, and for its certificates.

`init` and `join` only write ordinary files, a configuration file and PEM, and start an ordinary
member from them. `rusd.pki.token` describes how a machine joins, and `rusd.config.machine` has a
machine's states.

`members.py` parses the command lines. The work is done by blocking functions of a `Machine`, which
reach the outside world only through its `Host` and its `Supervisor`, so the simulator runs them.
Each of them can be repeated after a crash at any step.
"""
