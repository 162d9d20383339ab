"""Feature levels, rusd's analogue of etcd's cluster version. The level limits what members may
write to the Raft log, to disk and to each other while they run different versions.

A cluster has one feature level, a number in its replicated state. Each version supports all levels
up to its own, `MAX_FEATURE_LEVEL`. Nothing that belongs to a higher level than the cluster's is
written, so a member can be rolled back to the previous version on the same data. A log entry raises
the level once all members support the higher one (`rusd.membership.upgrade_finalizer`).

`FEATURE_MIN_LEVELS` lists everything that was added after the first release. For a new entry kind
that is enough: the proposer rejects it below its level. Code that adds anything else, such as a
request field, a peer message or a row, must first compare its level with `FeatureLevel.number`.
So must code that changes what a committed request does: see `replicated_rules`.
"""

from collections.abc import Mapping
from typing import Final

MAX_FEATURE_LEVEL: Final = 4
"""The highest feature level (the analogue of etcd's cluster version) that this version of rusd
supports.
"""

RELEASE_BY_LEVEL: Final = {1: "0.2.0", 2: "0.3.0", 3: "0.4.0", 4: "0.5.0"}
"""The first release that supports each feature level."""

FEATURE_MIN_LEVELS: Final[Mapping[str, int]] = {
    "entry AUTOMATIC_ALARM": 2,
    "row automatic_alarms": 2,
    "row pending_bump": 2,
    "rule FALLBACK_BUMP_REVISIONS": 2,
    # `--force-new-cluster` writes this field at any level, because no other member applies that
    # entry: those that join later start from a snapshot.
    "field rusdmembership.Resolution.min_revision": 2,
    "entry MEMBER_KEY": 2,
    "row member_key/": 2,
    "field rusdmembership.AddedKey.key": 2,
    "field rusdpeer.MemberKey.member_id": 2,
    "field rusdpeer.MemberKey.public_key": 2,
    "field rusdpeer.MemberKey.endorsements": 2,
    "field rusdpeer.Endorsement.member_id": 2,
    "field rusdpeer.Endorsement.public_key": 2,
    "field rusdpeer.Endorsement.signature": 2,
    "rule RESERVE_NEEDS_AUTOMATIC_ALARM_LEVEL": 3,
    "field rusdstandby.State.must_fence": 3,
    "field rusdstandby.Transition.bumps_auth_revision": 3,
    # Only `--force-new-cluster` writes this field, which it may at any level.
    "field rusdmembership.Resolution.fixed_bump": 3,
    "field etcdserverpb.Member.learnerOrigin": 4,
    "rule REQUESTS_OUTLIVE_AUTH_CHANGES_LEVEL": 4,
    "row auth_valid_since/": 4,
    "entry SETTING": 4,
    "entry LOG_OUT": 4,
    "rule LOGIN_TIME_LEVEL": 4,
    "call SHARE_PASSWORDS": 4,
    "field rusdpeer.SharedPasswords.passwords": 4,
    "field rusdpeer.SharedPasswords.removal_count": 4,
    "field rusdpeer.SharedPassword.user": 4,
    "field rusdpeer.SharedPassword.hashed": 4,
    "field rusdpeer.SharedPassword.digest": 4,
    # `rusd recover` writes these two fields at any level, because it forces a new cluster.
    "field rusdmembership.Resolution.recovery_time_us": 4,
    "field rusdmembership.Superseded.is_recovery": 4,
    "field rusdmembership.ProcessState.recovery_time_us": 1,
    "field rusdmembership.ProcessState.aged_write_time": 1,
    "row setting/": 4,
    "field rusd.SettingChange.expected": 4,
    "field rusd.SettingChange.setting": 4,
    "field rusd.Setting.name": 4,
    "field rusd.Setting.value": 4,
    "field rusd.Setting.origin": 4,
    "field rusd.Setting.replaced": 4,
    "value rusd.Setting.origin.MEMBER": 4,
    "value rusd.Setting.origin.FLAGS": 4,
    "value rusd.Setting.origin.SET": 4,
    "value rusd.Setting.origin.DEFAULT": 4,
    "value rusd.Setting.origin.RELEASED": 4,
    # Older versions ignore this request field, and are never sent the response's last two fields.
    "field rusd.FlagsRequest.wants_all": 1,
    "field rusd.MemberFlags.url": 1,
    "field rusd.MemberFlags.key_id": 1,
    "field rusd.MemberFlags.keep": 1,
    "field rusd.MemberFlags.base_interval": 1,
    "field rusd.MemberFlags.verify": 1,
    "field rusd.MemberFlags.has_all": 1,
    "field rusd.MemberFlags.flags": 1,
    # Older versions ignore the proofs of members' keys, and are never asked for one.
    "refusal UNTRUSTED_KEY": 1,
    "frame PROOF": 1,
    "field rusdpeer.Hello.nonce": 1,
    "field rusdpeer.Proof.key": 1,
    "field rusdpeer.Proof.signature": 1,
    "field rusdpeer.Proof.nonce": 1,
    "field rusdpeer.TrustedKeys.is_required": 1,
    "field rusdpeer.TrustedKeys.keys": 1,
    "field rusdpeer.TrustedKeys.keyless": 1,
    "field rusdpeer.TrustedKeys.removed": 1,
    "field rusdpeer.KeylessMember.member_id": 1,
    "field rusdpeer.KeylessMember.peer_urls": 1,
    "field rusdmembership.ProcessState.member_keys": 1,
    "field rusdmembership.SignedCall.nonce": 1,
    "field rusdmembership.SignedCall.response": 1,
    "field rusdmembership.SignedCall.proof": 1,
    "field rusdmembership.RejoinRequest.proof": 1,
    "field rusdmembership.RejoinRequest.user": 1,
    "field rusdmembership.RejoinRequest.password_proof": 1,
    "value rusdmembership.RejoinResponse.code.CREDENTIALS_REQUIRED": 1,
    "field rusdmembership.RejoinResponse.challenge": 1,
    "field rusdmembership.RejoinResponse.salt": 1,
    "field rusdmembership.ProcessState.has_lost_entries": 1,
    "field rusdmembership.ProcessState.removed": 1,
    "field rusdmembership.ProbeRequest.notice": 1,
    # Older versions respond to these calls with an error, which proves and allows nothing.
    "call PASSWORD": 1,
    "call LOCKOUT": 1,
    "call PKI_SYNC": 1,
    "field rusdmembership.PasswordChallenge.salt": 1,
    "field rusdmembership.PasswordChallenge.session": 1,
    "field rusdmembership.PasswordChallenge.share": 1,
    "field rusdmembership.PasswordProofs.salt": 1,
    "field rusdmembership.PasswordProofs.proofs": 1,
    "call ARCHIVE_WRITER": 1,
    "field rusdarchive.WriterState.is_busy": 1,
    "call KEYS_HASH": 1,
    "field rusdpeer.KeysHashRequest.revision": 1,
    "field rusdpeer.KeysHashRequest.commit": 1,
    "field rusdpeer.KeysHashResponse.hash": 1,
    "field rusdpeer.KeysHashResponse.is_witness": 1,
    # Older versions ignore this row, so it is relied on only from level 3 on.
    "row sweeping": 1,
    # Older versions ignore these fields. The state machine does not parse the archive's rows.
    "field rusdarchive.StatusRequest.awaits_comparison": 1,
    "field rusdarchive.Timeline.lost": 1,
    "field rusdarchive.LostHistory.url": 1,
    "field rusdarchive.LostHistory.incarnation": 1,
    "field rusdarchive.LostHistory.timeline": 1,
    "field rusdarchive.LostHistory.revision": 1,
}
"""The cluster feature level that is required to use each log entry kind, database row, peer RPC or
message field added after the first release. A key is a category and a name, as in "entry PUT".

Whatever can reach the log needs a new level. That includes each field of a Range, which a Txn may
contain. Any other feature that older versions ignore or never receive gets level 1.
"""


def features_above_level(level: int, category: str) -> frozenset[str]:
    """Returns the names of the features that a cluster at feature level `level` may not use yet,
    within one category of `FEATURE_MIN_LEVELS`, such as "entry" for log entry kinds.
    """
    return frozenset(
        name.removeprefix(f"{category} ")
        for name, since in FEATURE_MIN_LEVELS.items()
        if since > level and name.startswith(f"{category} ")
    )


def release_for_level(level: int) -> str:
    """Describes the release that a member needs for a feature level, for error messages."""
    return (
        f"rusd {RELEASE_BY_LEVEL[level]} or later" if level in RELEASE_BY_LEVEL else "a later rusd"
    )
