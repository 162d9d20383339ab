"""The texts of `rusd --help` beside the flags. Together with the flags they are the manual page."""

from typing import Final

Rows = list[tuple[str, str]]

INTRODUCTION: Final = """\
rusd is etcd in Python. Without a command it runs one member, which serves the etcd v3 API until it
gets SIGTERM or SIGINT. Without flags it listens on localhost:2379 and keeps its data in
./default.etcd.
"""

SECTIONS: Final[dict[str, Rows]] = {
    "How flags are given": [
        ("--name m1, --name=m1, -name m1", "mean the same; if a flag is repeated, the last counts"),
        ("ETCD_NAME=m1", "each flag has such a variable; set the flag or the variable, not both"),
        (
            "name: m1",
            "each flag has such a key in the YAML file of --config-file (or ETCD_CONFIG_FILE); "
            "with a file, flags and variables are not used",
        ),
        (
            "--experimental-name",
            "a flag of etcd 3.5 that is --name today; the log tells what to change",
        ),
        ("bool", "true or false; --flag means --flag=true, and false needs the equals sign"),
        ("duration", "a time such as 1h30m, 10s or 100ms"),
        ("urls, list", "one or more, separated by commas"),
        ("n, ms", "a whole number; ms is in milliseconds"),
    ],
    "Files": [
        ("DATA-DIR/member", "log and data; back up with `rusd snapshot save`, not by copying"),
        ("DATA-DIR/FORMAT", "the format of the data, so that only programs that know it open it"),
        ("DATA-DIR/lock", "locked by the process that uses the data"),
    ],
    "Signals": [
        (
            "SIGTERM, SIGINT",
            "let another member lead, finish running calls, and stop; the second one stops at once",
        ),
        ("SIGKILL", "stops at once; no acknowledged write is lost"),
    ],
    "Exit status": [
        ("0", "the member was removed from its cluster, or the command succeeded"),
        ("1", "the settings cannot be used, or the member could not start or had to stop"),
        ("2", "the command line cannot be read"),
        ("by signal", "the process ended itself with the signal that stopped it"),
    ],
    "Environment": [
        ("ETCD_...", "flags, as described above"),
        (
            "NOTIFY_SOCKET",
            "where to report that the member is ready or stops (systemd's Type=notify)",
        ),
    ],
    "Examples": [
        ("rusd --data-dir /var/lib/rusd", "a member for programs on this machine"),
        (
            "rusd --listen-client-urls http://10.0.0.1:2379 --advertise-client-urls "
            "http://10.0.0.1:2379",
            "a member for programs on other machines too",
        ),
        ("rusd healthcheck && rusd ctl endpoint status", "see whether the member serves"),
        ("rusd COMMAND --help", "read more about a command"),
    ],
}
