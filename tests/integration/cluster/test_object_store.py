"""Tests the object store clients against real stores, and with faults injected by a proxy."""

import hmac
import json
import logging
import os
import random
import secrets
import ssl
import subprocess
import sys
import tracemalloc
from base64 import b64encode
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from email.utils import formatdate
from http.client import HTTPConnection
from pathlib import Path
from typing import Final
from urllib.parse import parse_qsl, quote, unquote, urlencode, urlsplit

import pytest
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from rusd.extensions.archive.objectstore.calls import StoreTimeouts
from rusd.extensions.archive.objectstore.connect import open_store
from rusd.extensions.archive.objectstore.interface import (
    ObjectExistsError,
    ObjectNotFoundError,
    ObjectStore,
    StoreError,
)
from rusd.extensions.archive.objectstore.location import parse_url
from rusd.extensions.archive.objectstore.s3 import S3Store
from rusd.extensions.archive.objectstore.s3_client import S3Client
from tests.support.archive.objectstore.environment import isolate_cloud_settings
from tests.support.certificates import Certificates
from tests.support.cluster.object_stores import ObjectStoreServer, object_store
from tests.support.cluster.store_proxy import (
    Request,
    Response,
    StoreProxy,
    error,
    for_first_requests,
    store_proxy,
)
from tests.support.members import free_ports, wait_for
from tests.support.requirements import require_program

_RETRY_S: Final = 120.0
"""Long enough for any stall of the test machine."""
_LARGE: Final = random.Random(0).randbytes(9 << 20)
"""Content that is large enough for a multipart upload of two parts."""
_AZURE_KEY: Final = b"not-a-secret"
_SLOW_DOWN: Final = error(503, "SlowDown")

Opener = Callable[..., ObjectStore]


def read(store: ObjectStore, name: str) -> bytes:
    with store.reader(name) as reader:
        return reader.read(1 << 30)


def write(store: ObjectStore, name: str, data: bytes) -> None:
    with store.writer(name) as writer:
        writer.write(data)


def names(store: ObjectStore, prefix: str = "", start_after: str = "") -> list[str]:
    return sorted(each.name for each in store.scan(prefix, start_after))


def is_part(request: Request) -> bool:
    return "partNumber=" in request.path


def is_completion(request: Request) -> bool:
    return request.method == "POST" and "uploadId=" in request.path


def s3_client(bucket: str = "backups") -> S3Client:
    return S3Client(bucket, StoreTimeouts(0, stall_s=_RETRY_S))


def has_upload(key: str) -> bool:
    """Whether the bucket has an unfinished multipart upload. MinIO lists only by exact key."""
    return bool(s3_client().call("list_multipart_uploads", Prefix=key).get("Uploads"))


def use_azure(proxy: StoreProxy, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "account")
    monkeypatch.setenv("AZURE_STORAGE_ENDPOINT", proxy.url)
    monkeypatch.setenv("AZURE_STORAGE_SAS_KEY", "sig=hidden")


def use_gcs(proxy: StoreProxy, monkeypatch: pytest.MonkeyPatch) -> None:
    account = {"gcs_base_url": proxy.url, "disable_oauth": True}
    account |= dict.fromkeys(("client_email", "private_key", "private_key_id"), "")
    monkeypatch.setenv("GOOGLE_SERVICE_ACCOUNT_KEY", json.dumps(account))


@pytest.fixture(scope="module")
def minio(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ObjectStoreServer]:
    with object_store("minio", tmp_path_factory.mktemp("minio") / "store") as server:
        yield server


@pytest.fixture(scope="module")
def weed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ObjectStoreServer]:
    with object_store("weed", tmp_path_factory.mktemp("weed") / "store") as server:
        yield server


@pytest.fixture(scope="module")
def azurite(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    """The port of Microsoft's emulator, which has the container `backups`."""
    program = require_program("azurite-blob", "npm install --global azurite")
    (port,) = free_ports(1)
    flags = ("--silent", "--disableTelemetry", "--skipApiVersionCheck", f"--blobPort={port}")

    def has_container() -> bool:
        """Source: Azure Storage REST API, "Authorize with Shared Key"."""
        headers = {"x-ms-date": formatdate(usegmt=True), "x-ms-version": "2021-08-06"}
        lines = ["PUT", *[""] * 11, *(f"{name}:{value}" for name, value in headers.items())]
        text = "\n".join([*lines, "/account/account/backups", "restype:container"])
        signature = b64encode(hmac.digest(_AZURE_KEY, text.encode(), "sha256")).decode()
        headers["authorization"] = f"SharedKey account:{signature}"
        with suppress(OSError), closing(HTTPConnection("127.0.0.1", port)) as connection:
            connection.request("PUT", "/account/backups?restype=container", headers=headers)
            return connection.getresponse().status in (201, 409)
        return False

    variables = {**os.environ, "AZURITE_ACCOUNTS": f"account:{b64encode(_AZURE_KEY).decode()}"}
    directory = tmp_path_factory.mktemp("azurite")
    with subprocess.Popen((program, *flags), cwd=directory, env=variables) as process:
        try:
            wait_for(has_container, _RETRY_S, "Azurite has a container")
            yield port
        finally:
            process.kill()


@pytest.fixture(autouse=True)
def _isolated(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    isolate_cloud_settings(monkeypatch, tmp_path)


@pytest.fixture
def prefix() -> str:
    return f"test-{secrets.token_hex(4)}"


@pytest.fixture
def proxy(minio: ObjectStoreServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[StoreProxy]:
    """A proxy in front of MinIO, which the environment names as the endpoint."""
    with store_proxy(minio.port) as proxy:
        for name, value in {**minio.variables, "AWS_ENDPOINT_URL": proxy.url}.items():
            monkeypatch.setenv(name, value)
        yield proxy


@pytest.fixture
def s3(proxy: StoreProxy, prefix: str) -> Iterator[Opener]:  # noqa: ARG001
    """Opens the test's prefix through the proxy."""

    def opened(retry_s: float = _RETRY_S, stall_s: float = _RETRY_S) -> ObjectStore:
        store = S3Store(parse_url(f"s3://backups/{prefix}"), StoreTimeouts(retry_s, stall_s))
        return stores.enter_context(closing(store))

    with ExitStack() as stores:
        yield opened


@pytest.fixture
def gcs(proxy: StoreProxy, monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes MinIO stand in for GCS, whose XML API is derived from S3's."""

    def translate(request: Request) -> Response:
        headers = {name: request.headers[name] for name in request.headers.keys() & {"range"}}
        if request.headers.get("x-goog-if-generation-match") == "0":
            headers["if-none-match"] = "*"
        url = urlsplit(request.path)
        query = urlencode(parse_qsl(url.query, keep_blank_values=True), quote_via=quote)
        path = url._replace(path=quote(unquote(url.path)), query=query).geturl()
        headers["host"] = request.headers["host"]
        signed = AWSRequest(request.method, proxy.url + path, headers, request.body)
        keys = Credentials(os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"])
        S3SigV4Auth(keys, "s3", "us-east-1").add_auth(signed)
        return proxy.forward(replace(request, path=path, headers=dict(signed.headers.items())))

    proxy.rule = translate
    use_gcs(proxy, monkeypatch)


@pytest.fixture(
    params=[
        "file",
        "minio",
        "gcs",
        pytest.param("weed", marks=pytest.mark.soak),
        pytest.param("azurite", marks=pytest.mark.soak),
    ]
)
def url(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, prefix: str
) -> str:
    """An empty location in each kind of store."""
    if request.param == "file":
        (tmp_path / "backups" / prefix).mkdir(parents=True)
        return f"file://{tmp_path}/backups/{prefix}"
    server = request.getfixturevalue(request.param)
    if request.param == "gcs":
        return f"gs://backups/{prefix}"
    if request.param == "azurite":
        monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "account")
        monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", b64encode(_AZURE_KEY).decode())
        monkeypatch.setenv("AZURE_STORAGE_ENDPOINT", f"http://127.0.0.1:{server}/account")
        return f"az://backups/{prefix}"
    for name, value in server.variables.items():
        monkeypatch.setenv(name, value)
    return f"s3://backups/{prefix}"


@pytest.fixture
def store(url: str) -> Iterator[ObjectStore]:
    with closing(open_store(url, _RETRY_S)) as store:
        yield store


class TestConformance:
    @pytest.mark.parametrize("data", [b"", b"content"])
    def test_created_object_is_listed_and_read(self, store: ObjectStore, data: bytes) -> None:
        name = "a/b c+d%20é&=.x"
        assert names(store) == []
        store.create(name, data)
        info = store.stat(name)
        assert (info.name, info.size) == (name, len(data))
        assert list(store.scan()) == [info]
        assert read(store, name) == data
        store.delete([name])
        assert names(store) == []

    def test_only_one_of_concurrent_creators_wins(self, store: ObjectStore) -> None:
        def create(data: bytes) -> bytes:
            with suppress(ObjectExistsError):
                store.create("a/one", data)
                return data
            return b""

        with ThreadPoolExecutor(4) as pool:
            winners = b"".join(pool.map(create, (b"1", b"2", b"3", b"4")))
        assert winners == read(store, "a/one")

    def test_scan_filters_by_directory_and_start(self, store: ObjectStore) -> None:
        for name in ("a/1", "a/2", "a/3/x", "a-b/1", "ab/1", "b"):
            store.create(name, b".")
        assert names(store, "a/") == ["a/1", "a/2", "a/3/x"]
        assert names(store, "a/", "a/1") == ["a/2", "a/3/x"]
        assert names(store, "", "a/2") == ["a/3/x", "ab/1", "b"]
        assert names(store, "none/") == []

    @pytest.mark.parametrize("size", [0, 100, len(_LARGE)])
    def test_streamed_object_appears_when_complete(self, store: ObjectStore, size: int) -> None:
        with store.writer("a/base") as writer:
            assert writer.write(_LARGE[:size]) == size
            assert names(store) == []
        assert list(store.scan()) == [store.stat("a/base")]
        with store.reader("a/base") as reader:
            assert reader.read(7) == _LARGE[:size][:7]
            assert reader.read(len(_LARGE)) == _LARGE[7:size]
            assert reader.read(1) == b""

    def test_failed_writer_leaves_nothing(self, store: ObjectStore) -> None:
        with suppress(KeyError), store.writer("a/base") as writer:
            writer.write(_LARGE)
            raise KeyError
        assert names(store) == []

    def test_version_changes_with_the_content(self, store: ObjectStore) -> None:
        store.create("a", b"1")
        before = store.stat("a").version
        write(store, "a", b"22")
        assert store.stat("a").version != before

    def test_missing_object_is_not_found(self, store: ObjectStore) -> None:
        store.delete([])
        store.delete(["a/none"])
        with pytest.raises(ObjectNotFoundError):
            store.stat("a/none")
        with pytest.raises(ObjectNotFoundError):
            read(store, "a/none")

    def test_missing_bucket_is_not_mistaken_for_missing_objects(self, url: str) -> None:
        with closing(open_store(url.replace("/backups/", "/missing/"), _RETRY_S)) as store:
            for call in (
                lambda: names(store),
                lambda: store.stat("a"),
                lambda: read(store, "a"),
                lambda: store.delete(["a"]),
            ):
                with pytest.raises(StoreError, match="URL") as raised:
                    call()
                assert not isinstance(raised.value, ObjectNotFoundError)

    def test_name_cannot_leave_the_store(self, store: ObjectStore) -> None:
        with pytest.raises(StoreError, match="not a valid object name"):
            store.create("../outside", b"")

    def test_calls_fail_after_close(self, store: ObjectStore) -> None:
        store.close()
        with pytest.raises(StoreError, match="closed"):
            names(store)
        with pytest.raises(StoreError, match="closed"):
            write(store, "a", b"")


@pytest.mark.parametrize(
    "fault",
    [_SLOW_DOWN, error(429, "Busy"), Response(502, b"<html>"), error(400, "RequestTimeout")],
    ids=lambda fault: str(fault.status),
)
def test_transient_errors_are_retried(s3: Opener, proxy: StoreProxy, fault: Response) -> None:
    store = s3()
    failed = set[tuple[str, str]]()

    def fail_once(request: Request) -> Response | None:
        is_new = (request.method, request.path) not in failed
        failed.add((request.method, request.path))
        return fault if is_new else None

    proxy.rule = fail_once
    store.create("a", b"1")
    assert (names(store), read(store, "a")) == (["a"], b"1")
    store.delete(["a"])
    assert names(store) == []


def test_retries_stop_at_the_deadline(s3: Opener, proxy: StoreProxy) -> None:
    proxy.rule = lambda _: _SLOW_DOWN
    with pytest.raises(StoreError, match="503 SlowDown"):
        names(s3(retry_s=0.2))
    assert 2 <= len(proxy.seen) < 10


def test_permanent_error_is_not_retried(s3: Opener, proxy: StoreProxy) -> None:
    proxy.rule = lambda _: error(403, "AccessDenied")
    with pytest.raises(StoreError, match=r"AccessDenied.*permissions"):
        names(s3())
    assert len(proxy.seen) == 1


def test_stalled_request_is_retried(s3: Opener, proxy: StoreProxy) -> None:
    proxy.rule = for_first_requests(1, proxy.hang)
    assert names(s3(stall_s=0.5)) == []


def test_connections_are_reused(s3: Opener, proxy: StoreProxy) -> None:
    store = s3()
    for name in "abc":
        store.create(name, b"1")
        assert read(store, name) == b"1"
    assert proxy.connections == 1


def test_create_with_a_lost_response_reports_the_object(s3: Opener, proxy: StoreProxy) -> None:
    proxy.rule = for_first_requests(1, proxy.lose_response, lambda request: request.method == "PUT")
    with pytest.raises(ObjectExistsError):
        s3().create("a", b"1")
    assert read(s3(), "a") == b"1"


def test_upload_retries_only_the_failed_part(s3: Opener, proxy: StoreProxy) -> None:
    proxy.rule = for_first_requests(
        2, lambda _: _SLOW_DOWN, lambda request: "partNumber=2" in request.path
    )
    write(s3(retry_s=0), "a", _LARGE)
    assert sum("partNumber=1" in path for _, path in proxy.seen) == 1
    assert read(s3(), "a") == _LARGE


def test_upload_survives_a_lost_completion(s3: Opener, proxy: StoreProxy) -> None:
    lose = for_first_requests(1, proxy.lose_response)
    proxy.rule = lambda request: (
        lose(request) or error(404, "NoSuchUpload") if is_completion(request) else None
    )
    write(s3(), "a", _LARGE)
    # An older object of the same name and size proves nothing.
    with pytest.raises(StoreError, match="NoSuchUpload"):
        write(s3(), "a", _LARGE)


def test_completion_error_with_status_200_is_retried(s3: Opener, proxy: StoreProxy) -> None:
    proxy.rule = for_first_requests(1, lambda _: error(200, "InternalError"), is_completion)
    write(s3(), "a", _LARGE)
    assert names(s3()) == ["a"]


def test_failed_upload_is_aborted(s3: Opener, proxy: StoreProxy, prefix: str) -> None:
    proxy.rule = lambda request: error(403, "AccessDenied") if is_part(request) else None
    with pytest.raises(StoreError, match="AccessDenied"):
        write(s3(), "a", _LARGE)
    assert not has_upload(f"{prefix}/a")


@pytest.mark.usefixtures("gcs")
def test_gcs_upload_retries_a_part_and_is_aborted(proxy: StoreProxy, prefix: str) -> None:
    translate = proxy.rule
    fail = for_first_requests(1, lambda _: _SLOW_DOWN, is_part)
    proxy.rule = lambda request: fail(request) or translate(request)
    with closing(open_store(f"gs://backups/{prefix}", _RETRY_S)) as store:
        write(store, "a", _LARGE * 2)
        assert store.stat("a").size == 2 * len(_LARGE)
        # MinIO never sees this part, which could otherwise race with the abort.
        accepted = Response(200, headers={"etag": "1"})
        proxy.rule = lambda request: accepted if is_part(request) else translate(request)
        with suppress(KeyError), store.writer("b") as writer:
            writer.write(_LARGE * 2)
            wait_for(lambda: has_upload(f"{prefix}/b"), _RETRY_S, "an upload")
            raise KeyError
    assert not has_upload(f"{prefix}/b")


def test_close_interrupts_and_aborts_an_upload(s3: Opener, proxy: StoreProxy, prefix: str) -> None:
    store = s3()
    proxy.rule = for_first_requests(1, proxy.hang, is_part)
    with ThreadPoolExecutor(1) as pool:
        upload = pool.submit(write, store, "a", _LARGE)
        wait_for(lambda: any("partNumber" in path for _, path in proxy.seen), _RETRY_S, "a part")
        assert has_upload(f"{prefix}/a")
        store.close()
        assert "closed" in str(upload.exception(_RETRY_S / 2))
    wait_for(lambda: not has_upload(f"{prefix}/a"), _RETRY_S, "the upload is aborted")


def test_only_old_uploads_in_the_same_directory_are_aborted(
    s3: Opener, proxy: StoreProxy, prefix: str
) -> None:
    uploads = "".join(
        f"<Upload><Key>{prefix}/{name}</Key><UploadId>1</UploadId>"
        f"<Initiated>{(datetime.now(UTC) - timedelta(days)).isoformat()}</Initiated></Upload>"
        for name, days in (("bases/old", 8), ("bases/recent", 1), ("foreign/old", 8))
    )
    listing = f"<ListMultipartUploadsResult>{uploads}</ListMultipartUploadsResult>".encode()
    proxy.rule = lambda request: (
        replace(proxy.forward(request), body=listing) if "?uploads&" in request.path else None
    )
    write(s3(), "bases/new", _LARGE)
    aborted = [path for method, path in proxy.seen if method == "DELETE"]
    assert aborted == [f"/backups/{prefix}/bases/old?uploadId=1"]


@pytest.mark.parametrize("scheme", ["s3", "az"])
def test_process_exits_while_the_store_hangs(
    proxy: StoreProxy, monkeypatch: pytest.MonkeyPatch, scheme: str
) -> None:
    use_azure(proxy, monkeypatch)
    program = f"""
import sys, threading
from rusd.extensions.archive.objectstore.connect import open_store
store = open_store("{scheme}://backups/a", 1e6)
threading.Thread(target=store.stat, args=("a",)).start()
sys.stdin.read()
store.close()
"""
    proxy.rule = proxy.hang
    command = (sys.executable, "-c", program)
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stderr=pipe, text=True) as process:
        try:
            wait_for(lambda: bool(proxy.seen), _RETRY_S, "a request")
            assert "has been closed" in process.communicate(timeout=_RETRY_S)[1]
        finally:
            process.kill()
    assert process.returncode == 0


def test_download_resumes_at_its_offset(s3: Opener, proxy: StoreProxy) -> None:
    data = _LARGE[:250_000]
    ranges = []
    s3().create("a", data)

    def cut(request: Request) -> Response:
        ranges.append(request.headers.get("range"))
        if len(ranges) == 2:
            return _SLOW_DOWN
        return replace(proxy.forward(request), cut_at=100_000)

    proxy.rule = cut
    assert read(s3(retry_s=0), "a") == data
    assert ranges == [None, "bytes=100000-", "bytes=100000-", "bytes=200000-"]


def test_download_does_not_mix_versions(s3: Opener, proxy: StoreProxy) -> None:
    s3().create("a", b"old content")
    proxy.rule = for_first_requests(1, lambda request: replace(proxy.forward(request), cut_at=3))
    with s3().reader("a") as reader:
        write(s3(), "a", b"new content")
        with pytest.raises(StoreError, match="replaced"):
            reader.read(100)


def test_download_fails_if_the_store_ignores_range(s3: Opener, proxy: StoreProxy) -> None:
    s3().create("a", b"content")
    proxy.rule = lambda _: Response(200, b"content", {"etag": "1"}, cut_at=3)
    with pytest.raises(StoreError, match="ignores Range"):
        read(s3(), "a")


@pytest.mark.parametrize(
    ("size", "downloads", "stall_s"),
    [(200_000, 1, 1), pytest.param(len(_LARGE), 8, 20, marks=pytest.mark.soak)],
)
def test_slow_link_is_not_a_timeout(
    s3: Opener, proxy: StoreProxy, size: int, downloads: int, stall_s: float
) -> None:
    """At 1 Mbit/s, each transfer takes longer than `stall_s`."""
    store = s3(stall_s=stall_s)
    small = _LARGE[: min(size, 500_000)]
    s3().create("small", small)
    proxy.bytes_per_s = 125_000
    write(store, "large", _LARGE[:size])
    with ThreadPoolExecutor(downloads) as pool:
        assert set(pool.map(read, [store] * downloads, ["small"] * downloads)) == {small}


def test_upload_that_outlasts_its_timeout_is_not_interrupted(
    proxy: StoreProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The upload takes 6 s, and is much larger than the socket's buffers."""
    monkeypatch.setattr(StoreTimeouts, "response_s", lambda *_: 4.0)
    proxy.rule = lambda request: Response(200 if request.method == "PUT" else 404)
    proxy.bytes_per_s = 6 << 20
    with closing(open_store("s3://backups", retry_s=0)) as store:
        store.create("a", _LARGE * 4)


def test_store_without_checksum_headers(s3: Opener, proxy: StoreProxy) -> None:
    proxy.rule = lambda request: (
        error(400, "InvalidArgument") if any("checksum" in h for h in request.headers) else None
    )
    store = s3()
    store.create("a", b"1")
    write(store, "b", _LARGE)
    assert names(store) == ["a", "b"]


@pytest.mark.parametrize(
    "response",
    [error(501, "NotImplemented"), Response(200, b"<DeleteResult><Error/></DeleteResult>")],
)
def test_failed_batch_delete_falls_back(s3: Opener, proxy: StoreProxy, response: Response) -> None:
    store = s3()
    for name in "abc":
        store.create(name, b"1")
    proxy.rule = lambda request: response if "?delete" in request.path else None
    store.delete(["a", "b", "none"])
    assert names(store) == ["c"]


@pytest.mark.parametrize("response", [error(501, "NotImplemented"), Response(200)])
def test_store_that_rejects_or_ignores_conditions(
    s3: Opener, proxy: StoreProxy, response: Response
) -> None:
    s3().create("a", b"1")
    store = s3()
    proxy.rule = lambda request: response if "if-none-match" in request.headers else None
    with pytest.raises(ObjectExistsError):
        store.create("a", b"2")
    store.create("b", b"2")
    assert response.status == 200 or read(store, "b") == b"2"


def test_condition_catches_what_the_existence_check_misses(s3: Opener, proxy: StoreProxy) -> None:
    s3().create("a", b"1")
    proxy.rule = lambda request: Response(404) if request.method == "HEAD" else None
    with pytest.raises(ObjectExistsError):
        s3().create("a", b"2")


@pytest.mark.usefixtures("proxy")
def test_bucket_with_object_lock() -> None:
    client = s3_client("locked")
    client.call("create_bucket", ObjectLockEnabledForBucket=True)
    rule = {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}
    lock = {"ObjectLockEnabled": "Enabled", "Rule": rule}
    client.call("put_object_lock_configuration", ObjectLockConfiguration=lock)
    with closing(open_store("s3://locked", _RETRY_S)) as store:
        store.create("a", b"1")
        write(store, "b", _LARGE)
        store.delete(["a"])
        assert names(store) == ["b"]


def test_versioned_bucket_reveals_deleted_objects(proxy: StoreProxy) -> None:
    client = s3_client("versioned")
    client.call("create_bucket")
    client.call("put_bucket_versioning", VersioningConfiguration={"Status": "Enabled"})
    with closing(open_store("s3://versioned/p", _RETRY_S)) as store:
        for name in "d/1", "d/2", "d/3", "d/4", "d/5 +", "e/1":
            store.create(name, b"1")
        store.delete(["d/1", "d/2", "d/4", "d/5 +", "e/1"])
        store.create("d/4", b"again")
        assert set(store.scan_deleted("d/2")) == {"d/2", "d/5 +"}
        assert list(store.scan_deleted("d~~")) == ["e/1"]
        # Without a listing of versions, the named object's own marker is still found.
        for response in error(403, "AccessDenied"), Response(200, b"<ListBucketResult/>"):
            proxy.rule = lambda request, r=response: r if "?versions" in request.path else None
            assert [*store.scan_deleted("d/2"), *store.scan_deleted("d/3")] == ["d/2"]


def test_listing_follows_pages_and_skips_foreign_keys(
    s3: Opener, proxy: StoreProxy, prefix: str
) -> None:
    s3().create("z", b"1")
    entries = "".join(
        f"<Contents><Key>{key}</Key><LastModified>2026-01-01T00:00:00.000Z</LastModified>"
        "<Size>1</Size></Contents>"
        for key in (f"{prefix}//notes.txt", f"{prefix}/d/", f"{prefix}/../x", "x", f"{prefix}/a")
    )
    more = "<IsTruncated>true</IsTruncated><NextContinuationToken>t</NextContinuationToken>"
    pages = {
        False: f"<ListBucketResult>{entries}{more}</ListBucketResult>",
        True: f"<ListBucketResult>{entries.replace('/a<', '/b<')}</ListBucketResult>",
    }
    proxy.rule = lambda request: Response(200, pages["token=t" in request.path].encode())
    assert names(s3()) == ["a", "b"]


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"<html>Please log in</html>",
        b"<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>",
        b"<!DOCTYPE a [<!ENTITY a 'a'>]><ListBucketResult>&a;</ListBucketResult>",
        b"<ListBucketResult><Contents><Key>a",
        b"<ListBucketResult><Contents><Size>large</Size></Contents></ListBucketResult>",
        b"<Error><Code>AccessDenied</Code></Error>",
    ],
    ids=["empty", "html", "no token", "entities", "cut", "bad size", "error"],
)
def test_bad_listing_is_not_an_empty_one(s3: Opener, proxy: StoreProxy, body: bytes) -> None:
    proxy.rule = lambda _: Response(200, body)
    with pytest.raises(StoreError):
        names(s3(retry_s=0))


def test_huge_object_is_not_buffered(s3: Opener, proxy: StoreProxy) -> None:
    store = s3(retry_s=0)
    response = Response(200, bytes(48 << 20))
    proxy.rule = lambda _: response
    tracemalloc.start()
    try:
        with store.reader("a") as reader:
            reader.read(10)
        assert tracemalloc.get_traced_memory()[1] < 16 << 20
    finally:
        tracemalloc.stop()


def test_reading_needs_no_write_permission(s3: Opener, proxy: StoreProxy) -> None:
    s3().create("a", b"1")
    proxy.seen.clear()
    store = s3()
    assert (names(store), store.stat("a").size, read(store, "a")) == (["a"], 1, b"1")
    assert {method for method, _ in proxy.seen} == {"GET", "HEAD"}


def test_region_is_learned_from_the_store(
    s3: Opener, proxy: StoreProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_REGION", "eu-west-1")
    moved = Response(301, headers={"x-amz-bucket-region": "us-east-1"})
    proxy.rule = lambda request: moved if "eu-west-1" in request.headers["authorization"] else None
    assert names(s3()) == []


def take_keys(monkeypatch: pytest.MonkeyPatch) -> tuple[str, str]:
    """Removes the credentials from the environment, and returns them."""
    keys = os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    return keys


def write_profile(path: Path, profile: str, key_id: str, secret: str) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"[{profile}]\naws_access_key_id={key_id}\naws_secret_access_key={secret}\n")


@pytest.mark.parametrize(
    ("file", "profile", "variables"),
    [
        (".aws/credentials", "default", {}),
        (".aws/credentials", "backup", {"AWS_PROFILE": "backup"}),
        ("other", "default", {"AWS_SHARED_CREDENTIALS_FILE": "~/other"}),
    ],
)
def test_credentials_from_a_file(
    s3: Opener,
    monkeypatch: pytest.MonkeyPatch,
    file: str,
    profile: str,
    variables: dict[str, str],
) -> None:
    write_profile(Path.home() / file, profile, *take_keys(monkeypatch))
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert names(s3()) == []


def test_rotated_credentials_file_is_read_again(
    s3: Opener, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = take_keys(monkeypatch)
    path = Path.home() / ".aws/credentials"
    store = s3()
    with pytest.raises(StoreError, match="no AWS credentials were found"):
        names(store)
    write_profile(path, "default", "revoked", "revoked")
    with pytest.raises(StoreError, match="InvalidAccessKeyId"):
        names(store)
    write_profile(path, "default", *keys)
    assert names(store) == []


@pytest.mark.parametrize("source", ["container", "instance", "web identity"])
def test_role_credentials_are_fetched_and_refreshed(
    s3: Opener, proxy: StoreProxy, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    key_id, secret = take_keys(monkeypatch)
    issued: list[str] = []

    def issue(request: Request) -> Response | None:
        if request.path.startswith("/backups"):
            return None
        if request.path.endswith(("/api/token", "/security-credentials/")):
            return Response(200, b"role")
        issued.append(request.path)
        # botocore refreshes credentials that expire within five minutes at each use.
        expiry = (datetime.now(UTC) + timedelta(minutes=4)).isoformat()
        fields = {"AccessKeyId": key_id, "SecretAccessKey": secret, "Expiration": expiry}
        if request.method == "GET":
            return Response(200, json.dumps({**fields, "Token": ""}).encode())
        body = "".join(f"<{k}>{v}</{k}>" for k, v in {**fields, "SessionToken": ""}.items())
        for tag in ("Credentials", "AssumeRoleWithWebIdentityResult", "Response"):
            body = f"<{tag}>{body}</{tag}>"
        return Response(200, body.encode())

    proxy.rule = issue
    if source == "container":
        monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", f"{proxy.url}/role")
    elif source == "instance":
        monkeypatch.delenv("AWS_EC2_METADATA_DISABLED")
        monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", proxy.url)
        monkeypatch.setenv("AWS_METADATA_SERVICE_TIMEOUT", "120")
    else:
        (token := Path.home() / "token").write_text("token")
        monkeypatch.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", str(token))
        monkeypatch.setenv("AWS_ROLE_ARN", "arn:aws:iam::123456789012:role/backup")
    store = s3()
    assert names(store) == []
    before = len(issued)
    assert names(store) == []
    # For an instance role, botocore may postpone the expiry instead, to outlast outages of EC2.
    assert len(issued) > before or source == "instance"


def test_empty_and_padded_variables_are_tolerated(
    s3: Opener, proxy: StoreProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_REGION"):
        monkeypatch.setenv(name, os.environ[name] + "\n")
    monkeypatch.setenv("AWS_SESSION_TOKEN", "")
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:1")
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", proxy.url + "/")
    assert names(s3()) == []


def test_http_proxy_is_used(s3: Opener, proxy: StoreProxy, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:1")
    monkeypatch.setenv("HTTP_PROXY", proxy.url)
    proxy.rule = lambda _: Response(200, b"<ListBucketResult/>")
    assert names(s3(retry_s=0)) == []


@pytest.mark.parametrize("variable", ["AWS_CA_BUNDLE", "SSL_CERT_FILE"])
def test_private_ca_is_trusted_when_configured(
    s3: Opener,
    minio: ObjectStoreServer,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    variable: str,
) -> None:
    certificates = Certificates.generate(tmp_path / "certificates")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificates["server.crt"], certificates["server.key"])
    with store_proxy(minio.port, tls) as secure:
        monkeypatch.setenv("AWS_ENDPOINT_URL", secure.url)
        with pytest.raises(StoreError, match="set AWS_CA_BUNDLE"):
            names(s3())
        monkeypatch.setenv(variable, certificates["ca.crt"])
        s3().create("a", b"1")
        assert read(s3(), "a") == b"1"
        # Over TLS, a rejection that arrives during a large upload must not look like a lost link.
        denied = error(403, "AccessDenied")
        secure.early_rule = lambda request: denied if request.method == "PUT" else None
        with pytest.raises(StoreError, match="AccessDenied"):
            s3(retry_s=2).create("b", _LARGE)


def test_ca_of_the_system_is_trusted_even_without_key_usage(
    s3: Opener, minio: ObjectStoreServer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Python 3.13 and later reject such a CA by default, although OpenSSL creates it that way."""
    (tmp_path / "names").write_text("subjectAltName=IP:127.0.0.1")
    new_key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    for arguments in (
        f"req -x509 {new_key} -subj /CN=authority -keyout ca.key -out ca-certificates.crt",
        f"req {new_key} -subj /CN=minio -keyout tls.key -out tls.csr",
        "x509 -req -in tls.csr -CA ca-certificates.crt -CAkey ca.key -extfile names -out tls.crt",
    ):
        subprocess.run([require_program("openssl"), *arguments.split()], cwd=tmp_path, check=True)
    paths = ssl.get_default_verify_paths()._replace(cafile=None, capath=str(tmp_path))
    monkeypatch.setattr(ssl, "get_default_verify_paths", lambda: paths)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "tls.crt", tmp_path / "tls.key")
    with store_proxy(minio.port, tls) as secure:
        monkeypatch.setenv("AWS_ENDPOINT_URL", secure.url)
        assert names(s3()) == []


def test_echoed_credentials_reach_no_error_or_log(
    s3: Opener, proxy: StoreProxy, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    key_id = "KEYID"
    token = "tok/en+" + secrets.token_hex(200)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", key_id)
    monkeypatch.setenv("AWS_SESSION_TOKEN", token)
    caplog.set_level(logging.DEBUG)
    echo = f"{key_id} {token} {quote(token, safe='')} {token[:60]}"
    proxy.rule = lambda _: error(400, "InvalidToken", echo)
    with pytest.raises(StoreError, match="InvalidToken") as raised:
        names(s3())
    for secret in (key_id, token[10:30]):
        assert secret not in str(raised.value) + caplog.text


@pytest.mark.soak_except("az")
@pytest.mark.parametrize("scheme", ["az", "gs"])
def test_gcs_and_azure_retry_resume_and_hide_credentials(
    proxy: StoreProxy, monkeypatch: pytest.MonkeyPatch, scheme: str
) -> None:
    use_azure(proxy, monkeypatch)
    use_gcs(proxy, monkeypatch)
    data = _LARGE[:300_000]

    def serve(request: Request) -> Response:
        if len(proxy.seen) == 1:
            return _SLOW_DOWN
        headers = {"etag": "1", "last-modified": "Thu, 01 Jan 2026 00:00:00 GMT"}
        offset = int(request.headers.get("range", "0").removeprefix("bytes=").split("-")[0])
        headers["content-range"] = f"bytes {offset}-{len(data) - 1}/{len(data)}"
        return Response(206 if offset else 200, data[offset:], headers, None if offset else 200_000)

    proxy.rule = serve
    with closing(open_store(f"{scheme}://backups/a", _RETRY_S)) as store:
        assert read(store, "a") == data
        proxy.rule = lambda request: error(403, "Denied", request.path)
        with pytest.raises(StoreError, match="HTTP 403 Denied") as raised:
            write(store, "a", b"1")
        assert "hidden" not in str(raised.value)
