"""Logins that wait for a thread to hash their passwords: each client has its turn, and at each of
its turns another of its users. So guesses from one address delay logins from others by one hash.
"""

from collections import deque
from typing import Generic, NamedTuple, TypeVar

T = TypeVar("T")


class Source(NamedTuple):
    client: str
    """The client's address. People behind one gateway share it."""
    user: str
    """Empty for all users that do not exist: guessed names must not gain turns."""


class Turns(Generic[T]):
    """A queue of jobs that is fair to the clients, and to the users of a client."""

    def __init__(self) -> None:
        self._waiting: dict[str, dict[str, deque[T]]] = {}
        """Jobs by client and user. The first client, and the first user of a client, are next."""

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def add(self, source: Source, job: T) -> None:
        self._waiting.setdefault(source.client, {}).setdefault(source.user, deque()).append(job)

    def take(self) -> T:
        """The job whose turn it is. Its client and user go to the end."""
        client = next(iter(self._waiting))
        users = self._waiting.pop(client)
        user = next(iter(users))
        jobs = users.pop(user)
        job = jobs.popleft()
        if jobs:
            users[user] = jobs
        if users:
            self._waiting[client] = users
        return job

    def clear(self) -> None:
        self._waiting.clear()

    def displaced_by(self, source: Source) -> Source | None:
        """The source whose newest job makes room for one of `source` when the queue is full: that
        with the most jobs. None when `source` itself has as many.
        """
        if not self._waiting:
            return None
        client = max(self._waiting, key=self._of_client)
        users = self._waiting[client]
        user = max(users, key=lambda each: len(users[each]))
        if client == source.client:
            has_more = len(users[user]) > len(users.get(source.user, ())) + 1
        else:
            has_more = self._of_client(client) > self._of_client(source.client) + 1
        return Source(client, user) if has_more else None

    def drop(self, source: Source) -> T:
        """Takes out a source's newest job."""
        users = self._waiting[source.client]
        job = users[source.user].pop()
        if not users[source.user]:
            del users[source.user]
        if not users:
            del self._waiting[source.client]
        return job

    def _of_client(self, client: str) -> int:
        return sum(map(len, self._waiting.get(client, {}).values()))
