"""The state of a machine that `rusd init` or `rusd join` has set up.

    new --init, join--> joining --first start--> member --removal--> retired --reset--> new

`machine.json` has that state, the cluster's ID and the last known members. It is in `--pki-dir`,
so that it outlasts the data directory. The start's table (`rusd.membership.decision`) reads it, and
the running member keeps it current (`rusd.membership.machine_recorder`).

Version 0.4.0 has only the peer URLs of the other members, in `join-urls`. That file is kept current
too for as long as the cluster can be rolled back, and counts where the two differ.
"""

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final

from google.protobuf import json_format

from rusd.pb.machine_pb2 import MachineRecord
from rusd.pb.rpc_pb2 import Member
from rusd.runtime.files import exists, replace_owned_file, sync_directory

MACHINE_FILE: Final = "machine.json"
JOIN_URLS_FILE: Final = "join-urls"
LOCK_FILE: Final = "member.lock"
"""The file whose lock names the process of the running member (`rusd.runtime.process_lock`)."""
_update_lock: Final = threading.Lock()


def read_machine(pki_dir: Path, *, is_set_up: bool = True) -> MachineRecord:
    """Returns a machine's record. Raises OSError.

    A machine whose record is lost or corrupt counts as a member that knows no others, because a
    member never bootstraps. Only one without a record and a configuration (`is_set_up`) is new.
    """
    try:
        content = (pki_dir / MACHINE_FILE).read_bytes()
        record = json_format.Parse(content, MachineRecord(), ignore_unknown_fields=True)
    except (FileNotFoundError, NotADirectoryError):
        record = MachineRecord(state=MachineRecord.MEMBER if is_set_up else MachineRecord.NEW)
    except (json_format.ParseError, UnicodeDecodeError):
        record = MachineRecord(state=MachineRecord.MEMBER)
    try:
        urls = (pki_dir / JOIN_URLS_FILE).read_text("utf-8-sig", "replace").split()
    except (FileNotFoundError, NotADirectoryError):
        return record
    if sorted(urls) != _peer_urls(record):
        record.ClearField("cluster_id")
        record.ClearField("others")
        record.others.extend(Member(peerURLs=[url]) for url in urls)
    return record


def write_machine(pki_dir: Path, record: MachineRecord, *, may_roll_back: bool = False) -> None:
    """Durably stores a machine's record. With `may_roll_back`, 0.4.0 can start from the directory
    too. Raises OSError.
    """
    text = json_format.MessageToJson(record, preserving_proto_field_name=True)
    files = {JOIN_URLS_FILE: "".join(f"{url}\n" for url in _peer_urls(record))}
    if not may_roll_back and exists(pki_dir / JOIN_URLS_FILE):
        (pki_dir / JOIN_URLS_FILE).unlink()
        sync_directory(pki_dir)
    for name, content in {MACHINE_FILE: f"{text}\n", **(files if may_roll_back else {})}.items():
        replace_owned_file(pki_dir / name, content.encode())


def update_machine(
    pki_dir: Path, change: Callable[[MachineRecord], None], *, may_roll_back: bool | None = None
) -> None:
    """Applies `change` to the stored record. By default, a rollback stays possible if it was.
    Raises OSError.
    """
    with _update_lock:
        record = read_machine(pki_dir)
        change(record)
        if may_roll_back is None:
            may_roll_back = exists(pki_dir / JOIN_URLS_FILE)
        write_machine(pki_dir, record, may_roll_back=may_roll_back)


def retire_machine(pki_dir: Path) -> None:
    """Durably keeps the machine's member from starting again, in any version. Raises OSError."""

    def retire(record: MachineRecord) -> None:
        record.state = MachineRecord.RETIRED

    update_machine(pki_dir, retire, may_roll_back=False)


def client_endpoints(record: MachineRecord) -> list[str]:
    """Returns the client URLs for the commands on a machine: its own, and then the voters'."""
    own = [] if record.state == MachineRecord.RETIRED else [record.own]
    members = [*own, *(each for each in record.others if not each.isLearner)]
    return list(dict.fromkeys(url for each in members for url in each.clientURLs[:1]))


def _peer_urls(record: MachineRecord) -> list[str]:
    return sorted(url for each in record.others for url in each.peerURLs)
