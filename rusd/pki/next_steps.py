"""What an operator is told once a member with `--pki-dir` is ready."""

from pathlib import Path

from rusd.config.go_literals import format_name
from rusd.config.machine import read_machine


def next_steps(pki_dir: str) -> str:
    """Returns the commands to run next, which depend on the size of the cluster."""
    record = read_machine(Path(pki_dir))
    count = 1 + len(record.others)
    steps = {
        "rusd invite": "print a token for one further machine",
        "rusd join TOKEN --address ADDRESS": "run that on the further machine",
    }
    steps = {
        **(steps if count < 3 or count % 2 == 0 else {}),
        "rusd status": "show the members and their health",
        "rusd cert issue USER --prefix /app/": "create an application's user and certificate",
        "rusd cert console USER": "get a browser into the web console, as a new administrator",
        "rusd doctor": "look for problems, such as a missing backup",
    }
    summary = {
        1: "It is the only member, and three survive the loss of one machine.",
        2: "The cluster has two members. The newer one becomes a voter when a third has joined.",
    }.get(count, f"The cluster has {count} members.")
    if record.expected and count < 3:
        names = sorted(format_name(each.name or each.peerURLs[0]) for each in record.expected)
        summary = (
            f"The cluster awaits {' and '.join(names)}. A machine that runs rejoins automatically, "
            "and `rusd join TOKEN --replace NAME` replaces a lost one."
        )
    lines = [f"    {command:<38}{purpose}" for command, purpose in steps.items()]
    return "\n".join((f"The member is ready. {summary} Next:", "", *lines, ""))
