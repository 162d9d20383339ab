"""A replacement for the system's resolver in unit tests. `tests/environments` uses real DNS."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import pytest

from rusd.runtime import resolver
from rusd.runtime.resolver import LookupResult


@dataclass
class FakeDns:
    """Forward and reverse records. A query in `stalled` waits for `released`."""

    records: dict[str, tuple[str, ...]] = field(default_factory=dict)
    stalled: set[str] = field(default_factory=set)
    released: threading.Event = field(default_factory=threading.Event)
    queries: list[str] = field(default_factory=list)
    now_s: float = 0.0
    """The resolver's clock. A stalled query advances it by 10 s."""

    def look_up(self, query: str) -> LookupResult:
        self.queries.append(query)
        if query in self.stalled:
            self.released.wait()
            self.now_s += 10
        if query not in self.records:
            raise OSError("server failure")
        return LookupResult(query, self.records[query])


@contextmanager
def fake_dns() -> Iterator[FakeDns]:
    """Lets a new resolver use the yielded records."""
    dns = FakeDns()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(resolver, "_RESOLVER", resolver._Resolver())
        patch.setattr(resolver, "_find_addresses", dns.look_up)
        patch.setattr(resolver, "_find_names", dns.look_up)
        patch.setattr(resolver, "monotonic", lambda: dns.now_s)
        try:
            yield dns
        finally:
            dns.released.set()
