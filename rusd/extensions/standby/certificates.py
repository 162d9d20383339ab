"""Copies the records of the client certificates that a source from `rusd init` has issued.

A standby from `rusd init` that trusts the source's CA then admits exactly the clients that the
source admits. The signature alone would also admit the revoked ones, and the source's former
machines, which have the CA's key.
"""

from typing import Final

from rusd.client.errors import StatusError
from rusd.client.methods import MethodFactory
from rusd.extensions.standby.context import StandbyContext
from rusd.extensions.standby.remote import Observation
from rusd.pb import pki_pb2 as pb

_LIST: Final = MethodFactory("rusdpki.Pki")(
    "List", pb.ListRequest, pb.ListResponse, repeatable=True
)


async def copy_certificates(context: StandbyContext, source: Observation) -> None:
    """Copies the changes from a source that has just been observed. Raises `EXPECTED_ERRORS`."""
    adopt = context.credentials.copy_records
    if adopt is None or source.state is None or context.source_without_ca is source.member:
        return
    try:
        listed = await source.member.call(_LIST, pb.ListRequest(unless=context.records_digest))
    except StatusError as error:
        if error.code != "UNIMPLEMENTED":
            raise
        context.source_without_ca = source.member
        return
    if listed.issuers:
        await adopt(listed)
        context.records_digest = listed.digest
