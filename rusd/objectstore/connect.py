"""Opens an object store by its URL. Importing this module needs no optional package."""

from pathlib import Path
from typing import Final

from rusd.objectstore.interface import Store, StoreError
from rusd.objectstore.location import parse_url

INSTALL_HINT: Final = "pip install obstore pyrage zstandard"


def open_store(url: str, retry_s: float, create: bool = False) -> Store:
    """Returns the store at `url`, which is not contacted before its first operation.

    `retry_s` is for how many seconds an operation's transient errors are retried. With `create`,
    the first operation makes a missing `file://` directory. Raises StoreError for a bad URL, bad
    settings or a missing package.
    """
    location = parse_url(url)
    if location.scheme == "file":
        from rusd.objectstore.directory import DirectoryStore

        return DirectoryStore(Path(location.path), create)
    raise StoreError(f"{location.scheme}:// is not supported yet (retry for {retry_s} s)")


def check_settings(url: str) -> None:
    """Raises StoreError for a bad URL, bad settings or a missing package. Uses no network."""
    open_store(url, retry_s=0).close()
