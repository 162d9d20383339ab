"""Draws log entries of every request kind, for tests of the state machine."""

from collections.abc import Callable
from hashlib import sha256
from random import Random
from typing import Any, Final

from rusd.api.validate import check_txn
from rusd.auth.simple_tokens import TokenRecord
from rusd.auth.store import AuthIdentity
from rusd.mvcc.execution.txn import TxnPlan
from rusd.pb import quota_pb2
from rusd.pb import rpc_pb2 as rpc
from rusd.pb import standby_pb2 as standby
from rusd.pb.kv_pb2 import Event
from rusd.pb.membership_pb2 import Resolution
from rusd.pb.peer_pb2 import MemberKey
from rusd.pb.settings_pb2 import Setting, SettingChange
from rusd.runtime.feature_levels import MAX_FEATURE_LEVEL
from rusd.runtime.replicated_rules import FENCE_PREFIX
from rusd.statemachine.apply import Applier
from rusd.statemachine.archive import ArchiveUpdate
from rusd.statemachine.entry import EntryRequest, encode_identity
from rusd.statemachine.entry import RequestKind as Kind
from rusd.statemachine.lessor import LeaseExpireRequest
from rusd.statemachine.membership import MemberAction, MemberChange

FEATURES: Final = {
    "keys": (Kind.TXN, Kind.TXN, Kind.DELETE_RANGE, Kind.COMPACT),
    "leases": (Kind.LEASE_GRANT, Kind.LEASE_REVOKE, Kind.PUT),
    "expiry": (Kind.LEASE_GRANT, Kind.LEASE_CHECKPOINT, Kind.LEASE_EXPIRE),
    "alarms": (
        Kind.ALARM,
        Kind.AUTOMATIC_ALARM,
        Kind.TXN,
        Kind.TXN,
        Kind.TXN,
        Kind.TXN,
        Kind.COMPACT,
    ),
    "quotas": (Kind.QUOTA_SET, Kind.QUOTA_DELETE, Kind.QUOTA_COUNT, Kind.DELETE_RANGE),
    "logins": (
        Kind.AUTH_ENABLE,
        Kind.AUTH_DISABLE,
        Kind.AUTHENTICATE,
        Kind.LOG_OUT,
        Kind.USER_CHANGE_PASSWORD,
    ),
    "users": (Kind.USER_ADD, Kind.USER_DELETE, Kind.USER_GRANT_ROLE, Kind.USER_REVOKE_ROLE),
    "roles": (
        Kind.ROLE_ADD,
        Kind.ROLE_DELETE,
        Kind.ROLE_GRANT_PERMISSION,
        Kind.ROLE_REVOKE_PERMISSION,
    ),
    "cluster": (Kind.MEMBER, Kind.MEMBER_KEY, Kind.RESOLUTION, Kind.LEVEL, Kind.SETTING),
    "archive": (Kind.ARCHIVE, Kind.DELETE_RANGE, Kind.COMPACT),
    "standby": (Kind.STANDBY,) * 9,
}
"""Groups of request kinds that act on the same state. A log has few groups, so they collide."""

_FENCE: Final = FENCE_PREFIX | 1
_NEXT_PHASES: Final = {
    standby.PRIMARY: (standby.SEEDING, standby.FOLLOWING),
    standby.SEEDING: (standby.INSTALLING,),
    standby.INSTALLING: (standby.FOLLOWING,),
    standby.FOLLOWING: (standby.FOLLOWING, standby.PROMOTING, standby.STOPPED),
    standby.PROMOTING: (standby.FOLLOWING, standby.FOLLOWING, standby.PRIMARY),
    standby.STOPPED: (standby.FOLLOWING, standby.FOLLOWING, standby.SEEDING, standby.PRIMARY),
}


def _request(kind: Kind, message: Any) -> EntryRequest:
    return EntryRequest(
        kind, message if isinstance(message, bytes) else message.SerializeToString()
    )


class RandomLog:
    """Draws the entries of one log. A method with a kind's name draws a request of that kind."""

    _state: Applier
    """The state that the proposer of the current entry sees."""

    def __init__(self, rng: Random, feature: str) -> None:
        """The log has puts, the requests of `feature`, and those of up to two random others."""
        self._rng = rng
        self._pick = rng.choice
        self._keys = [b"a", b"b", b"c", b"d", b"e", b"f"][: rng.choice((3, 6))]
        self._leases = [1, 2][: rng.randint(1, 2)]
        self._lease_share = 0.9 if feature == "leases" else rng.choice((0.0, 0.4))
        self._is_standby = feature == "standby"
        features = feature, *rng.sample(list(FEATURES), rng.choice((0, 0, 1, 2)))
        self._kinds = [Kind.PUT] * 2 + [kind for each in features for kind in FEATURES[each]]

    def first_entry(self) -> list[EntryRequest]:
        """Makes the cluster a standby, or enables auth with a user who may write two keys."""
        if self._is_standby:
            return [
                _request(Kind.STANDBY, standby.Update(transition={"state": {"phase": "SEEDING"}}))
            ]
        permission = {"permType": "READWRITE", "key": b"a", "range_end": b"c"}
        return [
            _request(Kind.USER_ADD, rpc.AuthUserAddRequest(name="root")),
            _request(Kind.USER_GRANT_ROLE, rpc.AuthUserGrantRoleRequest(user="root", role="root")),
            *map(self._draw, (Kind.USER_ADD, Kind.ROLE_ADD, Kind.USER_GRANT_ROLE)),
            _request(
                Kind.ROLE_GRANT_PERMISSION,
                rpc.AuthRoleGrantPermissionRequest(name="r", perm=permission),
            ),
            self._draw(Kind.AUTH_ENABLE),
        ]

    def entry(self, state: Applier) -> list[EntryRequest] | MemberChange:
        """Returns the next entry. It names no user if its proposer has missed that auth is on."""
        rng = self._rng
        self._state = state
        if Kind.MEMBER in self._kinds and rng.random() < 0.4:
            member = rpc.Member(ID=rng.randint(2, 4), peerURLs=[self._url()])
            return MemberChange(rng.choice(list(MemberAction)), member)
        names_users = rng.random() < 0.8
        requests: list[EntryRequest] = []
        for kind in rng.choices(self._kinds, k=rng.choice((1, 4, 12, 40))):
            if names_users and (not requests or rng.random() < 0.6):
                requests.append(self._draw(Kind.IDENTITY))
            requests.append(self._draw(kind))
        return requests

    def _draw(self, kind: Kind) -> EntryRequest:
        return _request(kind, getattr(self, f"_{kind.name.lower()}")())

    # Keys.

    def _range(self) -> dict[str, Any]:
        return {"key": self._pick(self._keys), "range_end": self._pick((b"", b"c", b"z"))}

    def _past_revision(self) -> int:
        return max(1, self._state.keyspace.revision - self._rng.randrange(5))

    def _put(self) -> rpc.PutRequest:
        value = self._pick((b"", b"x", b"x", b"y", b"z" * 5000))
        return rpc.PutRequest(
            key=self._pick(self._keys),
            value=value,
            ignore_value=not value,
            lease=self._pick(self._leases) if self._rng.random() < self._lease_share else 0,
            prev_kv=self._rng.random() < 0.5,
        )

    def _delete_range(self) -> rpc.DeleteRangeRequest:
        return rpc.DeleteRangeRequest(**self._range(), prev_kv=self._rng.random() < 0.5)

    def _operation(self) -> rpc.RequestOp:
        read = rpc.RangeRequest(**self._range(), revision=self._pick((0, 0, self._past_revision())))
        operations = (
            rpc.RequestOp(request_put=self._put()),
            rpc.RequestOp(request_delete_range=self._delete_range()),
            rpc.RequestOp(request_range=read),
        )
        return self._pick(operations)

    def _txn(self) -> rpc.TxnRequest:
        while self._rng.random() < 0.8:
            compare = rpc.Compare(**self._range(), target="VALUE", result="GREATER", value=b"x")
            success, failure = ([self._operation() for _ in range(count)] for count in (2, 4))
            txn = rpc.TxnRequest(compare=[compare], success=success, failure=failure)
            if check_txn(TxnPlan(txn), 128) is None:
                return txn
        put = self._put()
        stored = rpc.RangeResponse.FromString(self._state.keyspace.get(put.key) or b"").kvs
        guards = (
            rpc.Compare(key=put.key, result="GREATER", target="VERSION", version=0),
            rpc.Compare(
                key=put.key, target="MOD", mod_revision=stored[0].mod_revision if stored else 0
            ),
        )
        return rpc.TxnRequest(compare=[self._pick(guards)], success=[{"request_put": put}])

    def _compact(self) -> rpc.CompactionRequest:
        return rpc.CompactionRequest(revision=self._past_revision())

    def _quota_set(self) -> quota_pb2.PrefixQuota:
        return quota_pb2.PrefixQuota(prefix=self._pick((b"", b"a")), max_keys=self._pick((1, 3, 5)))

    _quota_delete = quota_pb2.QuotaDeleteRequest
    _quota_count = bytes

    # Leases.

    def _lease_grant(self) -> rpc.LeaseGrantRequest:
        return rpc.LeaseGrantRequest(ID=self._pick(self._leases), TTL=self._pick((9, 60)))

    def _lease_revoke(self) -> rpc.LeaseRevokeRequest:
        return rpc.LeaseRevokeRequest(ID=self._pick(self._leases))

    def _known_lease(self) -> tuple[int, int]:
        return self._pick([(x.id, x.grant_index) for x in self._state.lessor] or [(1, 0)])

    def _lease_checkpoint(self) -> rpc.LeaseCheckpointRequest:
        lease, index = self._known_lease()
        checkpoint = {"ID": lease, "grant_index": index, "remaining_TTL": self._pick((0, 3))}
        return rpc.LeaseCheckpointRequest(checkpoints=[checkpoint])

    def _lease_expire(self) -> bytes:
        return LeaseExpireRequest(*self._known_lease()).encode()

    # Users and roles.

    def _identity(self) -> bytes:
        user, revision = self._state.authorizer.store.identity(self._pick(("root", "ann")))
        return encode_identity(AuthIdentity(user, max(0, revision - self._pick((0, 0, 0, 1, 3)))))

    _auth_enable = rpc.AuthEnableRequest
    _auth_disable = rpc.AuthDisableRequest

    def _authenticate(self) -> bytes:
        return TokenRecord("ann", bytes(32), sha256(self._pick("xy").encode()).digest()).encode()

    def _log_out(self) -> bytes:
        return b"ann"

    def _user_add(self) -> rpc.AuthUserAddRequest:
        return rpc.AuthUserAddRequest(name="ann", hashedPassword=self._pick("xy"))

    def _user_delete(self) -> rpc.AuthUserDeleteRequest:
        return rpc.AuthUserDeleteRequest(name="ann")

    def _user_change_password(self) -> rpc.AuthUserChangePasswordRequest:
        return rpc.AuthUserChangePasswordRequest(name="ann", hashedPassword=self._pick("xy"))

    def _user_grant_role(self) -> rpc.AuthUserGrantRoleRequest:
        return rpc.AuthUserGrantRoleRequest(user="ann", role="r")

    def _user_revoke_role(self) -> rpc.AuthUserRevokeRoleRequest:
        return rpc.AuthUserRevokeRoleRequest(name="ann", role="r")

    def _role_add(self) -> rpc.AuthRoleAddRequest:
        return rpc.AuthRoleAddRequest(name="r")

    def _role_delete(self) -> rpc.AuthRoleDeleteRequest:
        return rpc.AuthRoleDeleteRequest(role="r")

    def _role_grant_permission(self) -> rpc.AuthRoleGrantPermissionRequest:
        permission = {"permType": self._rng.randrange(3), "key": self._pick((b"a", b"c"))}
        return rpc.AuthRoleGrantPermissionRequest(name="r", perm={**permission, "range_end": b"d"})

    def _role_revoke_permission(self) -> rpc.AuthRoleRevokePermissionRequest:
        return rpc.AuthRoleRevokePermissionRequest(
            role="r", key=b"a", range_end=self._pick((b"c", b"d"))
        )

    # The cluster.

    def _url(self) -> str:
        return f"http://host:{self._rng.randint(1, 4)}"

    def _alarm(self) -> rpc.AlarmRequest:
        alarm, member = self._pick(
            [(rpc.NOSPACE, 0)] * 6 + [(rpc.CORRUPT, 1), (rpc.CORRUPT, _FENCE)]
        )
        is_raised = self._rng.random() < (0.6 if alarm == rpc.NOSPACE else 0.2)
        action = "ACTIVATE" if is_raised else "DEACTIVATE"
        return rpc.AlarmRequest(action=action, alarm=alarm, memberID=member)

    _automatic_alarm = _alarm

    def _member(self) -> rpc.Member:
        return rpc.Member(
            ID=self._rng.randint(1, 4), name=self._pick("xy"), clientURLs=[self._url()]
        )

    def _resolution(self) -> Resolution:
        return Resolution(id=self._rng.randint(1, 3), superseded=[{"peer_urls": [self._url()]}])

    def _member_key(self) -> MemberKey:
        return MemberKey(member_id=self._rng.randint(1, 4), public_key=self._pick((b"k", b"l")))

    def _level(self) -> bytes:
        return bytes((MAX_FEATURE_LEVEL,))

    def _archive(self) -> bytes:
        name, value = self._pick(list(self._state.archive.values.items()))
        return ArchiveUpdate(name, value, self._pick((b"", b"x", b"y", b"z"))).encode()

    def _setting(self) -> SettingChange:
        value = self._pick(("", "x", "y"))
        setting = Setting(name="hosts", value=value, origin="SET" if value else "MEMBER")
        return SettingChange(expected=self._state.settings.row("hosts"), setting=setting)

    # A standby.

    def _standby(self) -> standby.Update:
        state = self._state.role.state
        draws: dict[str, Callable[[], Any]] = {
            "transition": self._transition,
            "events": self._events,
            "leases": self._copied_leases,
            "auth": self._copied_auth,
            "compact": self._past_revision,
            "verification": lambda: {"revision": self._past_revision()},
            "stage": self._chunk,
            "install": lambda: state.seed.installed_chunks,
            "release_inherited_leases": lambda: True,
            "quota": self._quota_set,
        }
        names = [each.name for each in standby.Update.DESCRIPTOR.oneofs_by_name["operation"].fields]
        name = self._pick([*names, "events", "events"])
        return standby.Update(version=state.version, session=state.session, **{name: draws[name]()})

    def _transition(self) -> standby.Transition:
        old = self._state.role.state
        revision = self._state.keyspace.revision
        transition = standby.Transition(state=old, revision=revision)
        new = transition.state
        new.phase = self._pick(_NEXT_PHASES[old.phase])
        new.fence = _FENCE
        if new.phase == standby.INSTALLING:
            new.seed.revision = revision + old.seed.staged_chunks
        elif new.phase == standby.PRIMARY:
            transition.bump = self._pick((0, 10))
            new.unchecked_leases_index = self._state.keyspace.consistent_index.log_index
            new.inherited_leases_index = new.unchecked_leases_index
        return transition

    def _put_event(self, key: bytes, revision: int) -> Event:
        event = Event(
            kv={"key": key, "mod_revision": revision, "create_revision": revision, "version": 1}
        )
        for old in rpc.RangeResponse.FromString(self._state.keyspace.get(key) or b"").kvs:
            event.kv.create_revision = old.create_revision
            event.kv.version += old.version
        return event

    def _events(self) -> standby.Events:
        keyspace = self._state.keyspace
        revision = keyspace.revision + 1
        if self._rng.random() < 0.3:
            kvs = [{"key": key, "mod_revision": revision} for key in keyspace.live_keys(b"", None)]
            return standby.Events(events=[Event(type="DELETE", kv=kv) for kv in kvs])
        events = [self._put_event(key, revision) for key in self._rng.sample(self._keys, 2)]
        events[0].kv.lease = self._pick(self._leases)
        return standby.Events(events=events, lease_ttls=dict.fromkeys(self._leases, 9))

    def _copied_leases(self) -> standby.Leases:
        ttls = {self._pick(self._leases): self._pick((9, 60))}
        return standby.Leases(ttls=ttls, removed=[self._rng.randint(1, 3)])

    def _copied_auth(self) -> standby.Auth:
        password = self._pick((b"", b"x", b"y"))
        return standby.Auth(
            enabled=self._rng.random() < 0.5,
            revision=self._state.authorizer.store.revision + self._rng.randrange(3),
            users=[
                {"name": b"ann", "password": password, "roles": ["r"]},
                {"name": b"root", "password": password, "roles": ["root"]},
            ],
            roles=[{"name": b"r", "keyPermission": [self._role_grant_permission().perm]}],
            lacks_passwords=not password,
        )

    def _chunk(self) -> standby.StagedChunk:
        number = self._state.role.state.seed.staged_chunks
        revision = self._state.keyspace.revision + number + 1
        kv = self._put_event(self._pick(self._keys), revision).kv
        record = standby.Record(revision=(revision << 32).to_bytes(12), kv=kv)
        chunk = standby.Chunk(
            auth=self._copied_auth(), leases=self._copied_leases(), records=[record]
        )
        return standby.StagedChunk(number=number, data=chunk.SerializeToString())
