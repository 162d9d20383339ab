"""A minimal Kubernetes API client, for work that kubectl is too slow for. Not thread-safe."""

import http.client
import json
import ssl
from collections.abc import Iterator
from typing import Any

Object = dict[str, Any]
"""A Kubernetes API object or response body, decoded from JSON."""

MERGE = "application/merge-patch+json"


class ApiError(Exception):
    """The API server rejected a request. `status` is the HTTP code, and `reason` the API's
    reason.
    """

    def __init__(self, answer: Object) -> None:
        """Creates the error from the server's Status object."""
        super().__init__(answer.get("message"))
        self.status: int = answer["code"]
        self.reason: str = answer.get("reason", "")


class Api:
    """One user's connection to the API server.

    A lost connection raises OSError or HTTPException, and the next call reconnects.
    """

    def __init__(
        self, address: tuple[str, int], context: ssl.SSLContext, token: str, seconds: float = 30.0
    ) -> None:
        """Prepares the connection without opening it. `seconds` is the socket timeout."""
        self._connection = http.client.HTTPSConnection(*address, timeout=seconds, context=context)
        self._token = token

    def call(
        self, method: str, path: str, body: Object | None = None, kind: str = "application/json"
    ) -> Object:
        """Sends a request and returns the response body. Raises ApiError if it is rejected."""
        with self._request(method, path, body, kind) as answer:
            found: Object = json.load(answer)
        return found

    def get(self, path: str) -> Object:
        """Returns one object or a list."""
        return self.call("GET", path)

    def pages(self, path: str, limit: int) -> Iterator[Object]:
        """Yields the pages of a paginated list."""
        page = self.get(f"{path}?limit={limit}")
        yield page
        while more := page["metadata"].get("continue"):
            page = self.get(f"{path}?limit={limit}&continue={more}")
            yield page

    def watch(self, path: str, revision: str) -> Iterator[Object]:
        """Yields every event after `revision`, until the server closes the stream."""
        query = f"?watch=1&allowWatchBookmarks=1&resourceVersion={revision}"
        with self._request("GET", path + query, None, "") as answer:
            while line := answer.readline():
                yield json.loads(line)
        self._connection.close()

    def close(self) -> None:
        """Closes the connection."""
        self._connection.close()

    def _request(
        self, method: str, path: str, body: Object | None, kind: str
    ) -> http.client.HTTPResponse:
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind}
        data = None if body is None else json.dumps(body)
        try:
            self._connection.request(method, path, data, headers)
            answer = self._connection.getresponse()
            if answer.status >= 400:
                text = answer.read()
                try:
                    refusal = json.loads(text)
                except ValueError:
                    refusal = {"message": text.decode(errors="replace")}
                raise ApiError({"code": answer.status, **refusal})
        except (OSError, http.client.HTTPException):
            self._connection.close()
            raise
        return answer
