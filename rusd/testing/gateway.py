"""A minimal client of the JSON gateway, so that `rusd.testing` needs no client library."""

import json
from typing import Any, Self


class CallFailedError(Exception):
    """A request to the JSON gateway returned an error or an invalid HTTP response."""


class Gateway:
    """A connection to one member's JSON gateway, for use in a `with` statement."""

    def __init__(self, host: str, port: int, seconds: float) -> None:
        # Imported here because pytest loads this module in every session, even one without rusd.
        import http.client

        self._http_error = http.client.HTTPException
        self._connection = http.client.HTTPConnection(host, port, timeout=seconds)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._connection.close()

    def call(self, path: str, **request: object) -> dict[str, Any]:
        """Posts `request` as JSON to `/v3/<path>`, and returns the response. Raises CallFailedError
        and OSError.
        """
        try:
            self._connection.request("POST", f"/v3/{path}", json.dumps(request))
            response = self._connection.getresponse()
            body = response.read()
        except self._http_error as error:
            raise CallFailedError(f"{path}: {error!r}") from None
        if response.status != 200:
            raise CallFailedError(f"{path}: {response.status} {body.decode(errors='replace')}")
        document = json.loads(body)
        assert isinstance(document, dict)
        return document

    def delete_all(self) -> bool:
        """Deletes all keys and leases. Returns whether the member is now empty: users, roles and
        alarms are not deleted, so the result is False if it has any.
        """
        # "AA==" is b"\0" in base64. As both the key and the range end, it selects all keys.
        self.call("kv/deleterange", key="AA==", range_end="AA==")
        for lease in self.call("lease/leases").get("leases", ()):
            self.call("lease/revoke", ID=lease["ID"])
        return not (
            self.call("maintenance/status").get("errors")
            or self.call("auth/user/list").get("users")
            or self.call("auth/role/list").get("roles")
        )

    def leader_term(self) -> int:
        """Returns the member's Raft term if it is the leader, and otherwise 0."""
        status = self.call("maintenance/status")
        is_leader = status.get("leader") == status["header"]["member_id"]
        return int(status["raftTerm"]) if is_leader else 0
