"""Signed HTTP requests to an S3 bucket, with bounded responses and errors that are safe to log.

botocore's own client is not used: it buffers listings and error bodies without a limit (decision
0064). Source: "Amazon S3 API Reference".
"""

import base64
import hashlib
import socket
import ssl
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import quote, unquote, urlencode, urlsplit
from urllib.request import getproxies, proxy_bypass
from xml.etree.ElementTree import Element, TreeBuilder
from xml.parsers import expat

import urllib3
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from urllib3.connection import HTTPConnection

from rusd.extensions.archive.objectstore.aws import REGION_PATTERN, CredentialChain, load_settings
from rusd.extensions.archive.objectstore.calls import StoreTimeouts, TransientStoreError
from rusd.extensions.archive.objectstore.interface import StoreError
from rusd.extensions.archive.objectstore.location import check_endpoint
from rusd.extensions.archive.objectstore.redaction import redact

_BLOCK_BYTES: Final = 64 << 10
_MAX_DOCUMENT_BYTES: Final = 4 << 20
"""The size limit of an XML response. It fits 1,000 percent-encoded keys of maximum length."""
_MAX_DOCUMENT_NODES: Final = 50_000
_POOLED_CONNECTIONS: Final = 16
_TRANSIENT_CODES: Final = {
    "BadDigest",
    "ConditionalRequestConflict",
    "IncompleteBody",
    "InternalError",
    "OperationAborted",
    "RequestTimeout",
    "ServiceUnavailable",
    "SlowDown",
}
_CREDENTIAL_CODES: Final = frozenset(
    ("ExpiredToken", "InvalidAccessKeyId", "InvalidToken", "SignatureDoesNotMatch")
)
_ADVICE_BY_ERROR_CODE: Final = {
    **dict.fromkeys(_CREDENTIAL_CODES, "check the credentials"),
    "AccessDenied": "check the credentials and permissions (docs/operations/object-stores.md)",
    "NoSuchBucket": "create the bucket, or correct the URL",
    "RequestTimeTooSkewed": "correct this machine's clock",
}


@dataclass(frozen=True, slots=True)
class BucketRequest:
    """A request to the bucket, or to one of its objects."""

    method: str
    key: str = ""
    query: Mapping[str, str] = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes = b""
    processing_s: float = 0
    """Extra time that the store may need before it responds."""


@dataclass(frozen=True, slots=True)
class BucketResponse:
    """A successful response. Reading `chunks` to the end releases the connection."""

    status: int
    headers: Mapping[str, str]
    chunks: Generator[bytes, None, None]


class S3RejectedError(StoreError):
    """The store has responded with an error that a retry would not fix."""

    def __init__(self, text: str, status: int, code: str) -> None:
        super().__init__(text)
        self.status = status
        self.code = code

    @property
    def may_be_unsupported(self) -> bool:
        """Whether the status and code could mean that the store lacks the requested feature."""
        return self.status in (400, 405, 501) and self.code not in _ADVICE_BY_ERROR_CODE


class S3Http:
    """Sends signed requests to a bucket, without retries. Thread-safe.

    The constructor raises StoreError for invalid settings.
    """

    def __init__(
        self, bucket: str, timeouts: StoreTimeouts, check_open: Callable[[], None]
    ) -> None:
        """Loads the AWS settings and creates the connection pool. `check_open` is called before
        each block of a request body is sent, and may raise to interrupt the upload.
        """
        self._bucket = bucket
        self._timeouts = timeouts
        self._check_open = check_open
        self._settings = load_settings()
        self._region = self._settings.region
        self._credentials = CredentialChain(self._settings)
        self._pool = _connection_pool(self._bucket_url(), self._settings.ca_bundle)

    def close(self) -> None:
        """Closes the idle connections."""
        self._pool.clear()

    def send(self, request: BucketRequest) -> BucketResponse:
        """Sends a request, and returns the response if it is successful.

        A rejected request is repeated once if the credentials or the region have changed since.
        Raises TransientStoreError, S3RejectedError, or another StoreError.
        """
        credentials = self._credentials.get()
        region = self._region
        try:
            return self._send(request, credentials, region)
        except S3RejectedError as error:
            if error.code in _CREDENTIAL_CODES:
                self._credentials.invalidate()
            current = self._credentials.get()
            if (_secrets(current), self._region) == (_secrets(credentials), region):
                raise
        return self._send(request, current, self._region)

    def call(self, request: BucketRequest) -> Mapping[str, str]:
        """Sends a request, discards the response body, and returns the response headers. Raises the
        errors of `send`.
        """
        response = self.send(request)
        _read_bounded(response.chunks)
        return response.headers

    def request_xml(self, request: BucketRequest, tag: str) -> tuple[Element, Mapping[str, str]]:
        """Sends a request, and returns the parsed XML response and its headers. Raises StoreError
        if the request fails or the root element is not `tag`.
        """
        response = self.send(request)
        root = _parse_xml(_read_bounded(response.chunks))
        if root.tag == "Error":
            # S3 sends the HTTP status of a slow operation before it has a result, so a response
            # with status 200 can still contain an error.
            raise self._error_from_response(request, response.status, root, self._credentials.get())
        if root.tag != tag:
            raise TransientStoreError(
                f"{self._failure_prefix(request)}: the response is malformed or too large;"
                " check that the endpoint is an S3 API"
            )
        return root, response.headers

    def _bucket_url(self, region: str = "") -> str:
        endpoint = self._settings.endpoint
        style = self._settings.addressing_style
        if not endpoint:
            region = region or self._region
            endpoint = f"https://s3.{region}.amazonaws.com{'.cn' * region.startswith('cn-')}"
            # The "virtual" style puts the bucket name into the host name. Do not choose it for a
            # name with dots, which Amazon's wildcard certificate does not cover.
            if style == "auto" and self._bucket.replace("-", "").isalnum():
                style = "virtual" if self._bucket == self._bucket.lower() else "path"
        if style == "virtual":
            return endpoint.replace("://", f"://{self._bucket}.", 1)
        return f"{endpoint}/{self._bucket}"

    def _send(
        self, request: BucketRequest, credentials: Credentials, region: str
    ) -> BucketResponse:
        url = self._bucket_url(region)
        if request.key or not urlsplit(url).path:
            url += "/" + quote(request.key)
        if request.query:
            url += "?" + urlencode(request.query, quote_via=quote)
        headers = {**request.headers, "Host": urlsplit(url).netloc}
        if request.body:
            # S3 Object Lock requires a checksum of the body, and MD5 is the one that all stores
            # accept.
            digest = hashlib.md5(request.body, usedforsecurity=False).digest()
            headers["Content-MD5"] = base64.b64encode(digest).decode()
        if request.method in ("PUT", "POST"):
            headers["Content-Length"] = str(len(request.body))
        signed = AWSRequest(request.method, url, headers, request.body)
        S3SigV4Auth(credentials, "s3", region).add_auth(signed)
        # urllib3 applies the connect timeout to each block that it sends, and the read timeout to
        # each block that it receives. The read timeout must also cover the time in which a sent
        # body still drains from network buffers, so it grows with the body's size.
        read_s = self._timeouts.response_s(len(request.body)) + request.processing_s
        with self._mapping_errors(request, credentials):
            raw = self._pool.urlopen(
                request.method,
                url,
                body=self._request_body_blocks(request.body) if request.body else None,
                headers=dict(signed.headers.items()),
                timeout=urllib3.Timeout(connect=self._timeouts.stall_s, read=read_s),
                retries=False,
                redirect=False,
                preload_content=False,
                decode_content=False,
            )
        chunks = self._response_chunks(request, credentials, raw)
        if 200 <= raw.status < 300:
            return BucketResponse(raw.status, raw.headers, chunks)
        root = _parse_xml(_read_bounded(chunks))
        actual_region = raw.headers.get("x-amz-bucket-region", root.findtext("Region", ""))
        if raw.status in (301, 307, 400) and REGION_PATTERN.fullmatch(actual_region):
            self._region = actual_region
        raise self._error_from_response(request, raw.status, root, credentials)

    def _request_body_blocks(self, body: bytes) -> Iterator[bytes]:
        for offset in range(0, len(body), _BLOCK_BYTES):
            self._check_open()
            yield body[offset : offset + _BLOCK_BYTES]

    def _response_chunks(
        self, request: BucketRequest, credentials: Credentials, raw: urllib3.BaseHTTPResponse
    ) -> Generator[bytes, None, None]:
        try:
            with self._mapping_errors(request, credentials):
                while chunk := raw.read1(_BLOCK_BYTES, decode_content=False):
                    yield chunk
        finally:
            # Close the connection if the body was not read to its end. After a complete body, the
            # connection is already back in the pool.
            raw.close()
            raw.release_conn()

    @contextmanager
    def _mapping_errors(self, request: BucketRequest, credentials: Credentials) -> Iterator[None]:
        try:
            yield
        except (urllib3.exceptions.HTTPError, OSError, ValueError) as error:
            cause = error.__cause__ or error
            text = f"{self._failure_prefix(request)}: {redact(str(cause), _secrets(credentials))}"
            if any(isinstance(each, ssl.SSLCertVerificationError) for each in error.args):
                raise StoreError(
                    f"{text}; if the store has a private CA, set AWS_CA_BUNDLE to its certificate"
                ) from None
            raise TransientStoreError(
                f"{text}; check that {urlsplit(self._bucket_url()).netloc} is reachable"
                " (AWS_ENDPOINT_URL selects a store other than Amazon S3)"
            ) from None

    def _error_from_response(
        self, request: BucketRequest, status: int, root: Element, credentials: Credentials
    ) -> StoreError:
        code = root.findtext("Code", "")
        reason = redact(f"{code} {root.findtext('Message', '')}", _secrets(credentials))
        text = f"{self._failure_prefix(request)}: HTTP {status} {reason}".rstrip(" .")
        if code in _TRANSIENT_CODES or status in (408, 429) or (status >= 500 and status != 501):
            return TransientStoreError(
                f"{text}; the store is overloaded or failing, try again later"
            )
        advice = _ADVICE_BY_ERROR_CODE.get(code, "check the URL, AWS_ENDPOINT_URL and AWS_REGION")
        return S3RejectedError(f"{text}; {advice}", status, code)

    def _failure_prefix(self, request: BucketRequest) -> str:
        return f"{request.method} s3://{self._bucket}/{request.key} failed"


def _secrets(credentials: Credentials) -> tuple[str | None, ...]:
    return credentials.access_key, credentials.secret_key, credentials.token


def _connection_pool(url: str, ca_bundle: str) -> urllib3.PoolManager:
    options = list(HTTPConnection.default_socket_options)
    if hasattr(socket, "TCP_NOTSENT_LOWAT"):
        # Limit the unsent data in the socket's buffer. Otherwise the kernel accepts megabytes at
        # once, and the next send then blocks for so long that a slow link looks stalled.
        options.append((socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, 4 * _BLOCK_BYTES))
    common: dict[str, Any] = {
        "ca_certs": ca_bundle or None,
        "maxsize": _POOLED_CONNECTIONS,
        "socket_options": options,
    }
    target = urlsplit(url)
    proxy = getproxies().get(target.scheme, "").strip()
    if not proxy or proxy_bypass(target.netloc):
        return urllib3.PoolManager(**common)
    scheme, _, address = proxy.rpartition("://")
    login, _, address = address.rpartition("@")
    proxy = f"{scheme.lower() or 'http'}://{address}"
    check_endpoint(f"{target.scheme.upper()}_PROXY", proxy)
    headers = urllib3.make_headers(proxy_basic_auth=unquote(login) or None)
    return urllib3.ProxyManager(proxy, proxy_headers=headers, **common)


def _read_bounded(chunks: Generator[bytes, None, None]) -> bytes:
    """Returns the whole response body, or empty bytes if it exceeds `_MAX_DOCUMENT_BYTES`."""
    body = bytearray()
    for chunk in chunks:
        body += chunk
        if len(body) > _MAX_DOCUMENT_BYTES:
            chunks.close()
            return b""
    return bytes(body)


def _parse_xml(body: bytes) -> Element:
    """Parses an XML response and returns its root element. Returns an element with an empty tag if
    the document is malformed, has a DOCTYPE or has too many nodes.
    """

    def reject_doctype(*_: object) -> None:
        # A DOCTYPE could declare XML entities that expand without bound.
        raise ValueError

    if body.count(b"<") + body.count(b"=") > _MAX_DOCUMENT_NODES:
        return Element("")
    builder = TreeBuilder()
    parser = expat.ParserCreate()
    parser.buffer_text = True
    parser.StartDoctypeDeclHandler = reject_doctype
    parser.StartElementHandler = lambda tag, _: builder.start(tag, {})
    parser.EndElementHandler = builder.end
    parser.CharacterDataHandler = builder.data
    try:
        # Strip the leading spaces that S3 sends to keep a slow request alive.
        parser.Parse(body.lstrip(), True)  # noqa: FBT003
    except (expat.ExpatError, LookupError, ValueError):
        return Element("")
    return builder.close()
