"""Decides which keys a member admits, from its copy of the cluster's records.

The problem. Every machine has the CAs' keys, so that it can renew its certificates alone. A machine
that was removed can therefore still sign any certificate, and a signature must not be enough.

The model. Each key has a `Record`, and a member admits a certificate of the cluster's own CAs only
for a recorded key, under the recorded name. The records are in `--pki-dir`, and not in the Raft
log, so that a member without data knows them, and no restore takes one back.

1. A *grant* is a new record, CA or recovery key. A member makes one for a caller, or adopts one
   from a peer, only after a linearizable read, and only if that peer is a member then. So a member
   that has missed a removal adopts nothing from the removed machine. CAs are sent under that rule.
2. A *revocation* needs no quorum, is adopted from any member, and is never undone. It takes effect
   in memory, before it is stored. No clock deletes a record: only the end of its CA does.
3. A machine makes and records its own three keys. `rusd join` has the first ones recorded with its
   token. A later one, after a lost file or for a rotation, is a grant like any other.
4. A machine's records name its `Place`, which follows the member through a rejoin, a move and a
   restore. Each member that applies the member's removal revokes them. So does a join at the same
   address. Likewise, each member that applies a user's deletion revokes that user's records.
   Those of a user that a restore has lost are revoked when a user of that name is created.
5. A machine that has lost its place otherwise, as in a forced new cluster, is *unlisted*. It is not
   admitted, but that is never stored or spread, because an operator may yet choose its history, or
   invite it back with `rusd conflict resolve`.
6. The client port rejects every other key. The peer port treats its holder as a stranger, who may
   learn the list of members and how the logs compare, which is how a removed machine learns that it
   is retired. A stranger replicates only with a member key that the log records, or that a recorded
   one has endorsed (`rusd.peers.keys`). That is how a member heals which was down while all the
   machines that it knew were replaced.
7. Version 0.4.0 records no keys, so these rules begin when the upgrade is finalized. Its clients'
   certificates are recognized by their serial number, name and expiry, until they are replaced.

Example. m3 is down while m2 is removed. It returns, and m2 reaches it first, with a record that m2
has written itself. m3 still admits m2, but cannot confirm a read, so it ignores that record. Then
m1 reaches m3 with the revocation of m2's keys, and m3 closes m2's connections.
"""

import hashlib
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Final

from cryptography import x509

from rusd.pb import pki_pb2 as pb
from rusd.pki import state as pki
from rusd.pki.state import Port
from rusd.tls.key_status import KeyStatus

BUCKETS: Final = 256
"""Members compare their records in this many parts, and exchange only the parts that differ."""
_DIGEST_BYTES: Final = 8


class Ledger:
    """A `State` that changes in place, at a cost that does not depend on its size.

    Only `merge` changes the CAs and the records.
    """

    def __init__(self, state: pb.State) -> None:
        self.cas = pb.State()
        """The state without its records. A change replaces this object."""
        self.records: dict[str, pb.Record] = {}
        """The records by their serial numbers. A change replaces a record's object."""
        self.machine_records: dict[str, pb.Record] = {}
        """The records of the machines' own keys."""
        self.unlisted: frozenset[str] = frozenset()
        """The serial numbers of the `machine_records` whose machines have no place (rule 5)."""
        self.version = 0
        """Grows with each change."""
        self.trust_version = 0
        """Grows with each change of the CAs, and with each revocation."""
        self.unsaved: set[str] = set()
        """The serial numbers of the records that have changed since the owner has cleared it."""
        self._issuers: list[str] = []
        self._own_cas: set[x509.Certificate] = set()
        self._buckets: list[set[str]] = [set() for _ in range(BUCKETS)]
        self._digests = [0] * BUCKETS
        self._serials_by_key: dict[bytes, set[str]] = {}
        self.merge(state)

    def status(self, leaf: x509.Certificate, ca: x509.Certificate, port: Port) -> KeyStatus:
        """Returns what a certificate is worth at a port whose trusted `ca` has verified it."""
        foreign = self.cas.foreign_issuers
        # Safety: the CA of a standby's source has also signed what the source no longer admits.
        if not (self.is_own(ca) or (foreign and pki.common_name(leaf.issuer) in foreign)):
            return KeyStatus.ADMITTED
        serial, key, name, expires_at = _describe(leaf)
        record = self.records.get(serial)
        machine = [self.records[each] for each in self._serials_by_key.get(key, ())]
        if (record is not None and record.is_revoked) or any(x.is_revoked for x in machine):
            return KeyStatus.REVOKED
        if not self.cas.requires_records:
            return KeyStatus.ADMITTED
        if machine := [each for each in machine if (each.file == "peer") == (port == "peer")]:
            is_listed = any(each.serial not in self.unlisted for each in machine)
            return KeyStatus.ADMITTED if is_listed else KeyStatus.UNLISTED
        if record is None or record.kind == pb.Record.MACHINE or record.key not in (b"", key):
            return KeyStatus.UNRECORDED
        # Safety: a standby's source must not be able to record a key for this cluster's own CAs.
        if (record.kind == pb.Record.FOREIGN) == self.is_own(ca):
            return KeyStatus.UNRECORDED
        # Safety: whoever has a user's key and the CAs' keys must get no other name, port or time.
        is_for_port = name == record.user if port == "client" else record.kind == pb.Record.MEMBER
        # A member's two certificates may end with their CAs, which can be a second apart.
        is_as_issued = is_for_port and expires_at <= record.expires_at + 1
        return KeyStatus.ADMITTED if is_as_issued else KeyStatus.UNRECORDED

    def is_own(self, ca: x509.Certificate) -> bool:
        """Returns whether the cluster has made a CA, which may be retired by now."""
        return ca in self._own_cas

    def merge(self, other: pb.State, *, may_grant: bool = True) -> None:
        """Adopts the changes in `other`, which may have any part of the records. Without
        `may_grant`, it adopts only the revocations of known records.
        """
        if not may_grant:
            self.revoke(each.serial for each in other.records if each.is_revoked)
            return
        if other.generations:
            self._set_cas(pki.merge(self.cas, pki.without_records(other)))
        for record in other.records:
            known = self.records.get(record.serial)
            merged = pki.merge_record(known or pb.Record(), record)
            if merged != known and merged.issuer in self._issuers:
                self._replace(known, merged)

    def add(self, *records: pb.Record) -> None:
        """Adds records, or merges them into those with the same serial numbers."""
        self.merge(pb.State(records=records))

    def revoke(self, serials: Iterable[str]) -> None:
        """Revokes those of these records that exist."""
        self.add(*(pb.Record(serial=each, is_revoked=True) for each in serials))

    def state(self, records: Iterable[pb.Record] | None = None) -> pb.State:
        """Returns a copy of the CAs with `records`, or else with all."""
        state = pki.without_records(self.cas)
        chosen = self.records.values() if records is None else records
        state.records.extend(sorted(chosen, key=lambda each: each.serial))
        return state

    def digests(self) -> list[int]:
        """Returns a digest of each bucket, and lastly one of the CAs."""
        return [*self._digests, _digest(self.cas)]

    def in_buckets(self, buckets: Iterable[int]) -> Iterator[pb.Record]:
        """Yields the records of these positions in `digests`."""
        for bucket in buckets:
            if bucket < BUCKETS:
                yield from (self.records[each] for each in self._buckets[bucket])

    def _set_cas(self, cas: pb.State) -> None:
        if cas == self.cas:
            return
        self.cas = cas
        self.version += 1
        self.trust_version += 1
        self._issuers = [*pki.issuer_names(cas), *cas.foreign_issuers]
        authorities = (*pki.authorities(cas, "client"), *pki.authorities(cas, "peer"))
        self._own_cas = {pki.decode(each.certificate) for each in authorities}
        for record in [x for x in self.records.values() if x.issuer not in self._issuers]:
            self._replace(record, None)

    def _replace(self, old: pb.Record | None, new: pb.Record | None) -> None:
        self.version += 1
        if old is not None:
            bucket = _bucket_of(old)
            del self.records[old.serial]
            self.machine_records.pop(old.serial, None)
            self._serials_by_key.get(old.key, set()).discard(old.serial)
            self._buckets[bucket].remove(old.serial)
            self._digests[bucket] ^= _digest(old)
        if new is not None:
            bucket = _bucket_of(new)
            self.records[new.serial] = new
            if new.kind == pb.Record.MACHINE and new.key:
                self.machine_records[new.serial] = new
                self._serials_by_key.setdefault(new.key, set()).add(new.serial)
            self._buckets[bucket].add(new.serial)
            self._digests[bucket] ^= _digest(new)
            self.unsaved.add(new.serial)
            self.trust_version += new.is_revoked


@lru_cache(1024)
def _describe(leaf: x509.Certificate) -> tuple[str, bytes, str, int]:
    """Clients connect again and again with one certificate, whose fields are slow to parse."""
    key = pki.key_digest(leaf)
    return pki.serial_of(leaf), key, pki.common_name(leaf.subject), pki.expiry(leaf)


def _bucket_of(record: pb.Record) -> int:
    return hashlib.sha256(record.serial.encode()).digest()[0]


def _digest(message: pb.Record | pb.State) -> int:
    content = message.SerializeToString(deterministic=True)
    return int.from_bytes(hashlib.sha256(content).digest()[:_DIGEST_BYTES])
