"""The files through which `rusd doctor --data-dir` gets a report from a running member.

The client port cannot be used for this. A login is a log entry, so it needs a quorum, and a member
that restarts without one serves no gRPC. A user who may write to the data directory can read all
data anyway.
"""

import struct
from pathlib import Path
from typing import Final, NamedTuple, Self

from rusd.pb.overview_pb2 import DiagnosticsResponse, MembersResponse

REQUEST_FILE: Final = "DOCTOR.request"
"""An empty file, which the member deletes before it responds."""
RESPONSE_FILE: Final = "DOCTOR.response"
_LENGTH: Final = struct.Struct(">I")


class LocalReport(NamedTuple):
    """The responses that Overview.Members and Overview.Diagnostics would give."""

    members: MembersResponse
    diagnostics: DiagnosticsResponse

    def encode(self) -> bytes:
        """Returns the content of the response file."""
        members = self.members.SerializeToString()
        return _LENGTH.pack(len(members)) + members + self.diagnostics.SerializeToString()

    @classmethod
    def read(cls, data_dir: Path) -> Self:
        """Reads the response file. Raises OSError."""
        content = (data_dir / RESPONSE_FILE).read_bytes()
        end = _LENGTH.size + _LENGTH.unpack_from(content)[0]
        members = MembersResponse.FromString(content[_LENGTH.size : end])
        return cls(members, DiagnosticsResponse.FromString(content[end:]))
