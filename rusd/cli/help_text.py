"""The texts of `rusd --help`, which fits on a screen, and of `rusd --help-all`, the manual page."""

from typing import Final

HelpRows = list[tuple[str, str]]

INTRODUCTION: Final = """\
rusd is etcd in Python. Without a command, it runs one member.
"""

COMMON_FLAGS: Final = {
    "name": "name of this member",
    "data-dir": "data directory",
    "listen-client-urls": "where to listen for clients",
    "advertise-client-urls": "where clients reach this member",
    "listen-peer-urls": "where to listen for other members",
    "join": "members of a running cluster to join",
}
"""The server flags that `rusd --help` shows, each with a summary."""

GENERAL_FLAGS: Final[HelpRows] = [
    ("--config-file file", "read all settings from a YAML file"),
    ("--version", "print version information"),
    ("--help, -h", "show the commands and the common flags"),
    ("--help-all", "show all flags, also for TLS and backup"),
]

HELP_SECTIONS: Final[dict[str, HelpRows]] = {
    "How flags are given": [
        ("--name m1, --name=m1, -name m1", "equivalent; the last of repeated flags wins"),
        ("ETCD_NAME=m1", "every flag has an environment variable; setting both is an error"),
        (
            "name: m1",
            "every flag has a key in the YAML file of --config-file (or ETCD_CONFIG_FILE); "
            "with a file, flags and environment variables are ignored",
        ),
        (
            "--experimental-name",
            "etcd 3.5's spelling of --name; accepted with a warning in the log",
        ),
        ("bool", "true or false; --flag means --flag=true, and false requires the equals sign"),
        ("duration", "a Go duration such as 1h30m, 10s or 100ms"),
        ("urls, list", "one or more values, separated by commas"),
        ("n, ms", "an integer; ms is in milliseconds"),
    ],
    "Files": [
        ("DATA-DIR/member", "WAL and database; back up with `rusd snapshot save`, not by copying"),
        (
            "DATA-DIR/member/FORMAT",
            "the storage format version; incompatible programs do not open the data",
        ),
    ],
    "Signals": [
        (
            "SIGTERM, SIGINT",
            "transfer leadership, finish in-flight requests, and exit; a second signal exits "
            "immediately",
        ),
        ("SIGKILL", "exits immediately; no acknowledged write is lost"),
    ],
    "Exit status": [
        ("0", "the member was removed from its cluster, or the command succeeded"),
        ("1", "the configuration is invalid, or the member failed to start or failed later"),
        ("2", "the command line cannot be parsed"),
        ("by signal", "after a graceful shutdown, the process re-raises the signal"),
    ],
    "Environment": [
        ("ETCD_...", "flags, as described above"),
        (
            "NOTIFY_SOCKET",
            "socket for readiness and shutdown notifications (systemd's Type=notify)",
        ),
    ],
    "Examples": [
        ("rusd --data-dir /var/lib/rusd", "serve clients on this machine"),
        (
            "rusd --listen-client-urls http://10.0.0.1:2379 --advertise-client-urls "
            "http://10.0.0.1:2379",
            "also serve clients on other machines",
        ),
        ("rusd healthcheck && rusd ctl endpoint status", "check that the member is healthy"),
        ("rusd COMMAND --help", "show the help of a command"),
    ],
}
