"""`rusd ctl`: etcdctl in Python, for machines without etcdctl.

Commands, flags, ETCDCTL_* variables, output and exit codes are those of etcdctl 3.5, with the
commands and flags that 3.6 and 3.7 have added; `diff`, `du`, `history`, `restore` and `top` are
rusd's own. A command's modules are imported when it runs,
because the server does not need them.
"""

from rusd.cli.ctl.commands import Group

_ROOMS = {
    "alarm": "maintenance",
    "auth": "auth",
    "compaction": "kv",
    "completion": "completion",
    "defrag": "maintenance",
    "del": "kv:delete",
    "diff": "insight",
    "downgrade": "downgrade",
    "du": "insight:usage",
    "elect": "concurrency",
    "endpoint": "endpoint",
    "get": "kv",
    "help": "help:show_help",
    "history": "insight",
    "lease": "lease",
    "lock": "concurrency",
    "make-mirror": "mirror",
    "member": "member",
    "move-leader": "maintenance",
    "options": "help",
    "put": "kv",
    "restore": "restore_keys",
    "role": "roles",
    "snapshot": "snapshot",
    "top": "insight",
    "txn": "txn",
    "user": "users",
    "version": "version",
    "watch": "watch",
}

check = Group(
    "check",
    "See whether a cluster is fast enough.",
    {"perf": "benchmark", "datascale": "benchmark"},
)
ctl = Group("ctl", "Do what etcdctl does, with its flags, variables and outputs.", _ROOMS)
ctl.commands["check"] = check
