"""Keeps a member's simple tokens through a restart.

The problem. Simple tokens are in memory, because each member expires them by its own clock. If a
restart lost them, all clients would log in at once and wait for bcrypt, and some never log in
again.

The model. A member that stops in an orderly way writes its tokens to `member/tokens`, and the next
start continues as if the process had only been paused. These invariants hold:

1. The file has no token. It has the SHA-256 of each secret, as the WAL does, and a secret has 91
   random bits. The file is in no snapshot, backup or archive, and is never sent to a peer.
2. The tokens belong to one point of one history: the file is used only if the cluster, the member
   and the applied index are what they were at the stop. A restore and a quarantine replace
   `member/` with the file, and a forced new cluster deletes it (`rusd.server.opening`).
3. No revocation is skipped. By rule 2, every later entry is applied after the tokens are loaded,
   so a logout, a changed password, a deleted user and disabled authentication end them as they do
   on a running member. A snapshot from the leader replaces such entries, and ends all tokens.
4. A restart does not extend a token's life. The downtime counts as time without use, by the wall
   clock. If that clock is before the stop, no token is kept. If it was set back by less, a token
   gains at most that much, and never has more than the TTL left.
5. The file is used once: it is durably deleted before its tokens count. So a crash, a failure or
   any doubt loses the tokens, and their clients log in again.

A copy of the stopped member's whole directory cannot be told from the original. If it is put back
before the tokens expire, they are valid until the member has applied the later entries.
"""

import json
from pathlib import Path

from rusd.auth.simple_tokens import SavedTokens, SimpleTokens
from rusd.runtime.log import Logger
from rusd.server.member import Member
from rusd.storage.datadir import MemberFile


def save_tokens(tokens: SimpleTokens, member: Member, data_dir: Path, log: Logger) -> None:
    """Writes the tokens of a member that no longer receives requests or log entries."""
    saved = tokens.save()
    if not saved.tokens:
        return
    content = json.dumps([_position(member), member.environment.time(), *saved])
    try:
        MemberFile.TOKENS.write(data_dir, content)
    except OSError as error:
        log.warn("failed to save the auth tokens; clients must log in again", error=error)


def load_tokens(tokens: SimpleTokens, member: Member, data_dir: Path, log: Logger) -> bool:
    """Gives a member that has applied nothing since its start the tokens of its previous run.

    Returns whether they are kept.
    """

    def parse(text: str) -> tuple[object, float, SavedTokens]:
        position, stopped_at, rows, logouts = json.loads(text)
        return position, float(stopped_at), SavedTokens.parse(rows, logouts)

    try:
        content = MemberFile.TOKENS.read(data_dir, parse)
        MemberFile.TOKENS.remove(data_dir)
    except OSError as error:
        log.warn("failed to load the auth tokens; clients must log in again", error=error)
        return False
    if content is None:
        return False
    position, stopped_at, saved = content
    downtime_s = member.environment.time() - stopped_at
    # Safety: at any other position, the member may have missed or discarded a revocation.
    if position != _position(member) or downtime_s < 0:
        log.info(
            "discarded the saved auth tokens, because the data or the clock has changed",
            saved=position,
            current=_position(member),
            downtime=downtime_s,
        )
        return False
    tokens.load(saved, downtime_s)
    return True


def _position(member: Member) -> list[int]:
    membership = member.storage.membership
    return [membership.cluster_id, membership.local_id, member.consensus.replica.applied_index]
