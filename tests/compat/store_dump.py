"""Dumps all client-visible state of a store, so that two stores can be compared."""

from dataclasses import dataclass
from typing import Any

from rusd.pb import rpc_pb2 as rpc
from tests.cluster.calls import ask
from tests.compat.client import Client, WatchStream
from tests.members import Member

SECONDS = 60.0
ALL = b"\0"
"""Selects all keys when used as both key and range end."""


@dataclass
class Content:
    """The keys, history, leases and alarms of a store, as clients see them."""

    revision: int
    compacted: int
    ranges: list[list[bytes]]
    """The serialized KeyValues at each revision, starting at the compact revision."""
    events: list[bytes]
    leases: dict[int, tuple[int, list[bytes]]]
    """The granted TTL and attached keys, by lease ID."""
    alarms: list[int]


def content(member: Member) -> Content:
    """Reads a member's keys at every revision, its events, leases and alarms."""
    client = Client(member.channel())

    def call(method: str, request: Any) -> Any:
        answer = client.call(method, request)
        assert answer.response is not None, answer
        return answer.response

    revision = call("Range", rpc.RangeRequest(key=b"a")).header.revision
    compacted = compacted_revision(member)
    ranges = [
        [
            kv.SerializeToString()
            for kv in call("Range", rpc.RangeRequest(key=ALL, range_end=ALL, revision=at)).kvs
        ]
        for at in range(max(compacted, 1), revision + 1)
    ]
    leases = {}
    for lease in call("LeaseLeases", rpc.LeaseLeasesRequest()).leases:
        living = call("LeaseTimeToLive", rpc.LeaseTimeToLiveRequest(ID=lease.ID, keys=True))
        leases[lease.ID] = (living.grantedTTL, sorted(living.keys))
    alarms = [each.alarm for each in call("Alarm", rpc.AlarmRequest()).alarms]
    found = Content(
        revision, compacted, ranges, events(client, compacted + 1, revision), leases, alarms
    )
    client.close()
    return found


def compacted_revision(member: Member) -> int:
    """Returns the compact revision that HashKV reports, or -1 if there is none."""
    return int(ask(member, rpc.HashKVRequest(), rpc.HashKVResponse).compact_revision)


def events(client: Client, start: int, revision: int) -> list[bytes]:
    """Returns the serialized watch events from revision `start` up to `revision`."""
    stream: WatchStream = client.watch_stream()
    create = rpc.WatchCreateRequest(key=ALL, range_end=ALL, start_revision=max(start, 1))
    stream.send(rpc.WatchRequest(create_request=create))

    def whole() -> bool:
        seen = stream.events.get(0, [])
        return bool(seen and seen[-1].kv.mod_revision >= revision)

    assert stream.wait(whole, SECONDS), stream.faults
    found = [event.SerializeToString() for event in stream.events[0]]
    stream.close()
    return found


def described(member: Member) -> dict[str, Any]:
    """Returns a member's content, users and roles as JSON data. Auth must be disabled."""
    found = content(member)
    client = Client(member.channel())

    def call(method: str, request: Any) -> Any:
        answer = client.call(method, request)
        assert answer.response is not None, answer
        answer.response.ClearField("header")
        return answer.response

    users = call("UserList", rpc.AuthUserListRequest()).users
    roles = call("RoleList", rpc.AuthRoleListRequest()).roles
    described = {
        "revision": found.revision,
        "compacted": found.compacted,
        "ranges": [[kv.hex() for kv in kvs] for kvs in found.ranges],
        "events": [event.hex() for event in found.events],
        "leases": {
            f"{lease:x}": [ttl, [key.hex() for key in keys]]
            for lease, (ttl, keys) in sorted(found.leases.items())
        },
        "alarms": list(found.alarms),
        "users": {
            name: list(call("UserGet", rpc.AuthUserGetRequest(name=name)).roles) for name in users
        },
        "roles": {
            name: call("RoleGet", rpc.AuthRoleGetRequest(role=name)).SerializeToString().hex()
            for name in roles
            if name != "root"  # etcd 3.6 and later report permissions for it that are not stored
        },
    }
    client.close()
    return described
