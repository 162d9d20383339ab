"""The `s3://` store: Amazon S3 and compatible stores. Source: "Amazon S3 API Reference"."""

import secrets
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime
from email.utils import parsedate_to_datetime
from functools import partial
from html import escape
from typing import Final
from urllib.parse import unquote_plus
from xml.etree.ElementTree import Element

from rusd.extensions.archive.objectstore.calls import CallRunner, StoreTimeouts
from rusd.extensions.archive.objectstore.interface import (
    ByteReader,
    ByteWriter,
    ObjectExistsError,
    ObjectInfo,
    ObjectNotFoundError,
    StoreError,
)
from rusd.extensions.archive.objectstore.location import StoreLocation, check_name, is_valid_name
from rusd.extensions.archive.objectstore.s3_http import BucketRequest, S3Http, S3RejectedError
from rusd.extensions.archive.objectstore.streams import ChunkWriter, Download, resuming_reader

_FIRST_PART_BYTES: Final = 8 << 20
_DELETE_BATCH_SIZE: Final = 1000
_COMPLETION_TIMEOUT_S: Final = 300
"""The extra time that S3 may take to respond when it completes a multipart upload or a batch
deletion.
"""
_ABANDONED_UPLOAD_AGE_S: Final = 7 * 86400
_UPLOAD_MARKER: Final = "x-amz-meta-rusd-upload"
_XMLNS: Final = 'xmlns="http://s3.amazonaws.com/doc/2006-03-01/"'


def part_bytes(parts: int) -> int:
    """Returns the size of the next part of a multipart upload that already has `parts` parts.

    S3 allows 10,000 parts. The size is constant for the first 39 GiB, because some stores require
    that, and then doubles every 500 parts, up to 4 GiB.
    """
    return _FIRST_PART_BYTES << min(max(0, parts // 500 - 9), 9)


@dataclass(eq=False, slots=True)
class _MultipartUpload:
    key: str
    marker: str = field(default_factory=lambda: secrets.token_hex(16))
    """A random token that is stored in the object's metadata. If the response to
    CompleteMultipartUpload is lost, it shows whether this upload succeeded.
    """
    upload_id: str = ""
    """The ID that S3 assigned to the multipart upload; empty until the upload is initiated."""
    etags: list[str] = field(default_factory=list)


class S3Store:
    """An `ObjectStore` under a key prefix of an S3 bucket. The constructor raises StoreError for
    bad settings.
    """

    def __init__(self, location: StoreLocation, timeouts: StoreTimeouts) -> None:
        self._location = location
        self._timeouts = timeouts
        self._calls = CallRunner()
        self._http = S3Http(location.bucket, timeouts, self._calls.check_open)
        self._has_conditional_put = self._has_batch_delete = True
        self._uploads: set[_MultipartUpload] = set()

    def scan(self, prefix: str = "", start_after: str = "") -> Iterator[ObjectInfo]:
        query = {"list-type": "2", "encoding-type": "url", "prefix": self._location.path + prefix}
        if start_after:
            query["start-after"] = self._location.path + start_after
        while True:
            page = self._request_xml(BucketRequest("GET", query=query), "ListBucketResult")
            for entry in page.iterfind("Contents"):
                key = entry.findtext("Key", "")
                if page.findtext("EncodingType") == "url":
                    key = unquote_plus(key)
                name = key.removeprefix(self._location.path)
                if key.startswith(query["prefix"]) and name > start_after and is_valid_name(name):
                    with self._mapping_parse_errors():
                        modified = datetime.fromisoformat(entry.findtext("LastModified", ""))
                        size = entry.findtext("Size", "")
                        etag = entry.findtext("ETag", "")
                        info = _object_info(name, size, modified, etag)
                    yield info
            if page.findtext("IsTruncated") != "true":
                return
            token = page.findtext("NextContinuationToken")
            if not token or token == query.get("continuation-token"):
                raise StoreError(
                    f"the listing of {self._location} is incomplete; the store must support"
                    " ListObjectsV2"
                )
            query["continuation-token"] = token

    def stat(self, name: str) -> ObjectInfo:
        try:
            headers = self._call(BucketRequest("HEAD", self._key(name)))
        except S3RejectedError:
            # A response to HEAD has no body with an error code. Repeat the request as a GET, whose
            # error says whether the object or the bucket is missing.
            headers = self._calls.retry(partial(self._get_headers, name), self._timeouts.retry_s)
        with self._mapping_parse_errors():
            modified = parsedate_to_datetime(headers["Last-Modified"])
            return _object_info(name, headers["Content-Length"], modified, headers.get("ETag", ""))

    def create(self, name: str, data: bytes) -> None:
        key = self._key(name)
        # Some stores ignore If-None-Match, and nothing in their response shows it. So each attempt
        # first checks whether the object exists, which leaves only a short race on such stores.
        self._calls.retry(lambda: self._create(key, data), self._timeouts.retry_s)

    @contextmanager
    def writer(self, name: str) -> Iterator[ByteWriter]:
        def write_part(part: bytes) -> None:
            self._upload_part(upload, part)
            writer.chunk_bytes = part_bytes(len(upload.etags))

        upload = _MultipartUpload(self._key(name))
        writer = ChunkWriter(write_part, part_bytes(0))
        self._uploads.add(upload)
        try:
            yield writer
            if not upload.upload_id:
                self._call(BucketRequest("PUT", upload.key, body=bytes(writer.pending)))
                return
            if writer.pending:
                self._upload_part(upload, bytes(writer.pending))
            self._complete(upload)
        except BaseException:
            with suppress(StoreError):
                self._calls.retry(partial(self._abort, upload), self._timeouts.retry_s)
            raise
        finally:
            self._uploads.discard(upload)

    def reader(self, name: str) -> AbstractContextManager[ByteReader]:
        return resuming_reader(name, partial(self._download, name), self._calls, self._timeouts)

    def delete(self, names: Sequence[str]) -> None:
        keys = [self._key(name) for name in names]
        for start in range(0, len(keys), _DELETE_BATCH_SIZE):
            batch = keys[start : start + _DELETE_BATCH_SIZE]
            is_rejected = False
            try:
                if self._has_batch_delete and self._delete_batch(batch):
                    continue
            except S3RejectedError:
                is_rejected = True
            for key in batch:
                with suppress(ObjectNotFoundError), self._mapping_not_found(key):
                    self._call(BucketRequest("DELETE", key))
            if is_rejected:
                self._has_batch_delete = False

    def close(self) -> None:
        def release() -> None:
            for upload in uploads:
                with suppress(StoreError):
                    self._abort(upload)
            self._http.close()

        # Abort the multipart uploads in progress here, because the process may exit before their
        # own threads run again and can do so.
        uploads = self._uploads.copy()
        self._calls.close()
        self._calls.clean_up(release)

    def _key(self, name: str) -> str:
        return self._location.path + check_name(name)

    def _call(self, request: BucketRequest, retry_s: float = 0) -> Mapping[str, str]:
        retry_s = retry_s or self._timeouts.retry_s
        return self._calls.retry(lambda: self._http.call(request), retry_s)

    def _request_xml(self, request: BucketRequest, tag: str, retry_s: float = 0) -> Element:
        retry_s = retry_s or self._timeouts.retry_s
        return self._calls.retry(lambda: self._http.request_xml(request, tag)[0], retry_s)

    @contextmanager
    def _mapping_parse_errors(self) -> Iterator[None]:
        try:
            yield
        except (KeyError, OverflowError, ValueError):
            raise StoreError(
                f"{self._location} sent malformed metadata; check that the endpoint is an S3 API"
            ) from None

    @contextmanager
    def _mapping_not_found(self, key: str) -> Iterator[None]:
        try:
            yield
        except S3RejectedError as error:
            if error.code == "NoSuchKey":
                raise ObjectNotFoundError(
                    f"s3://{self._location.bucket}/{key} does not exist"
                ) from None
            raise

    def _get_headers(self, name: str) -> Mapping[str, str]:
        with self._mapping_not_found(key := self._key(name)):
            response = self._http.send(BucketRequest("GET", key))
        next(response.chunks, None)
        response.chunks.close()
        return response.headers

    def _download(self, name: str, offset: int) -> Download:
        headers = {"Range": f"bytes={offset}-"} if offset else {}
        with self._mapping_not_found(key := self._key(name)):
            response = self._http.send(BucketRequest("GET", key, headers=headers))
        content_range = response.headers.get("Content-Range", "bytes 0-")
        if not content_range.startswith(f"bytes {offset}-"):
            raise StoreError(f"cannot resume reading {name}: the store ignores Range; try again")
        with self._mapping_parse_errors():
            length = response.headers.get("Content-Length")
            size = None if length is None else offset + int(length)
        return Download(_version_from_etag(response.headers.get("ETag", "")), size, response.chunks)

    def _create(self, key: str, data: bytes) -> None:
        exists = ObjectExistsError(f"s3://{self._location.bucket}/{key} already exists")
        # HEAD is normally rejected, because the object does not exist. If it is rejected for
        # another reason, the PUT below is still tried, and reports its own errors.
        with suppress(S3RejectedError):
            self._http.call(BucketRequest("HEAD", key))
            # Safety: HEAD has found the object. Do not rely on If-None-Match: some stores ignore
            # it, and would overwrite the object.
            raise exists
        self._calls.check_open()
        if self._has_conditional_put:
            try:
                self._http.call(
                    # If-None-Match makes the PUT fail instead of overwriting an object that another
                    # writer has created since the HEAD request above.
                    BucketRequest("PUT", key, headers={"If-None-Match": "*"}, body=data)
                )
                return
            except S3RejectedError as error:
                if error.status == 412:
                    raise exists from None
                if not error.may_be_unsupported:
                    raise
        self._http.call(BucketRequest("PUT", key, body=data))
        self._has_conditional_put = False

    def _delete_batch(self, keys: list[str]) -> bool:
        """Deletes `keys` with one DeleteObjects request, and returns whether all of them were
        deleted.
        """
        objects = "".join(f"<Object><Key>{escape(key)}</Key></Object>" for key in keys)
        body = f"<Delete {_XMLNS}><Quiet>true</Quiet>{objects}</Delete>".encode()
        request = BucketRequest(
            "POST", query={"delete": ""}, body=body, processing_s=_COMPLETION_TIMEOUT_S
        )
        return self._request_xml(request, "DeleteResult").find("Error") is None

    def _upload_part(self, upload: _MultipartUpload, part: bytes) -> None:
        if not upload.upload_id:
            # Cleaning up abandoned uploads needs an optional permission, so a failure is ignored.
            with suppress(StoreError):
                self._calls.run(lambda: self._abort_abandoned(upload.key))
            request = BucketRequest(
                "POST", upload.key, {"uploads": ""}, {_UPLOAD_MARKER: upload.marker}
            )
            result = self._request_xml(request, "InitiateMultipartUploadResult")
            upload.upload_id = result.findtext("UploadId", "")
            if not upload.upload_id:
                raise StoreError(f"{self._location} does not support multipart uploads")
        query = {"partNumber": str(len(upload.etags) + 1), "uploadId": upload.upload_id}
        request = BucketRequest("PUT", upload.key, query, body=part)
        headers = self._call(request, self._timeouts.stream_retry_s)
        upload.etags.append(headers.get("ETag", "")[:256])

    def _complete(self, upload: _MultipartUpload) -> None:
        parts = "".join(
            f"<Part><PartNumber>{number}</PartNumber>"
            f"<ETag>{escape(etag, quote=False)}</ETag></Part>"
            for number, etag in enumerate(upload.etags, 1)
        )
        body = f"<CompleteMultipartUpload {_XMLNS}>{parts}</CompleteMultipartUpload>".encode()
        query = {"uploadId": upload.upload_id}
        retry_s = self._timeouts.stream_retry_s
        request = BucketRequest(
            "POST", upload.key, query, body=body, processing_s=_COMPLETION_TIMEOUT_S
        )
        try:
            self._request_xml(request, "CompleteMultipartUploadResult", retry_s)
        except S3RejectedError:
            # An earlier attempt may have completed the upload, and only its response was lost.
            # Check whether the object exists.
            with suppress(S3RejectedError):
                headers = self._call(BucketRequest("HEAD", upload.key), retry_s)
                # Safety: the object may be another writer's. It is this upload's only if its
                # metadata has the random marker that was sent when the upload began.
                if headers.get(_UPLOAD_MARKER) == upload.marker:
                    return
            raise

    def _abort(self, upload: _MultipartUpload) -> None:
        if upload.upload_id:
            self._http.call(BucketRequest("DELETE", upload.key, {"uploadId": upload.upload_id}))

    def _abort_abandoned(self, key: str) -> None:
        """Aborts the multipart uploads in the directory of `key` that are over a week old, and so
        were left by killed processes.

        Other directories may belong to other programs. Age is measured by the object store's clock.
        """
        directory = key[: key.rfind("/") + 1]
        request = BucketRequest("GET", query={"uploads": "", "prefix": directory, "delimiter": "/"})
        page, headers = self._http.request_xml(request, "ListMultipartUploadsResult")
        for entry in page.iterfind("Upload"):
            other = _MultipartUpload(
                entry.findtext("Key", ""), upload_id=entry.findtext("UploadId", "")
            )
            with self._mapping_parse_errors():
                started = datetime.fromisoformat(entry.findtext("Initiated", "")).timestamp()
                age_s = parsedate_to_datetime(headers["Date"]).timestamp() - started
            if (
                # Safety: abort only old uploads in this directory. Any other may be in progress, or
                # belong to another application.
                age_s > _ABANDONED_UPLOAD_AGE_S
                and other.key[: other.key.rfind("/") + 1] == directory
            ):
                with suppress(S3RejectedError):
                    self._abort(other)


def _version_from_etag(etag: str) -> str:
    return etag.removeprefix("W/").strip('"')[:256]


def _object_info(name: str, size: str, modified: datetime, etag: str) -> ObjectInfo:
    # Round the time down to whole seconds, so that `scan` and `stat` agree: S3 listings have
    # milliseconds, and response headers do not.
    return ObjectInfo(name, int(size), modified.timestamp() // 1, _version_from_etag(etag))
