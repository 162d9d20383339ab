"""Copies the records of the client certificates that a standby's source has issued."""

from rusd.extensions.pki.sync import LedgerSync, RetryLaterError
from rusd.pb import pki_pb2 as pb
from rusd.pki import state as pki
from rusd.pki.ledger import Ledger
from rusd.pki.state import PkiError


async def copy_records(ledger: Ledger, sync: LedgerSync, listed: pb.ListResponse) -> None:
    """Implements `CredentialHooks.copy_records`."""
    clients = [x for x in listed.records if x.kind in pki.CLIENT_KINDS]
    # After a switchover, the source also lists the certificates that it has copied from here.
    ledger.revoke(each.serial for each in clients if each.is_revoked)
    issuers = {*listed.issuers, *(each.issuer for each in clients)}
    issuers.difference_update(pki.issuer_names(ledger.cas))
    copies = [each for each in clients if each.issuer in issuers]
    for record in copies:
        record.kind = pb.Record.FOREIGN
    cas = ledger.cas.generations
    ledger.merge(pb.State(generations=cas, foreign_issuers=issuers, records=copies))
    # Safety: the source drops the records of a CA that it has retired.
    foreign = [each for each in ledger.records.values() if each.kind == pb.Record.FOREIGN]
    ledger.revoke(each.serial for each in foreign if each.issuer not in issuers)
    try:
        await sync.share()
    except (PkiError, RetryLaterError) as error:
        raise OSError(f"cannot store the source's certificates: {error}") from None
