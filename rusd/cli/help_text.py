"""The parts of `rusd --help` other than the flags. Together they serve as the manual page."""

from typing import Final

HelpRows = list[tuple[str, str]]

INTRODUCTION: Final = """\
rusd is etcd in Python. Without a command, it runs one member, which serves the etcd v3 API until it
receives SIGTERM or SIGINT. Without flags, it listens on localhost:2379 and stores its data in
./default.etcd.
"""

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
            "DATA-DIR/FORMAT",
            "the storage format version; incompatible programs do not open the data",
        ),
        ("DATA-DIR/lock", "locked while a process uses the data directory"),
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
