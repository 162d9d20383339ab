"""Runs the two load generators: h2load, and load.c for loads that h2load cannot produce.

h2load repeats one request. load.c numbers keys, tracks revisions, mixes request types, counts watch
events and can hold a fixed rate. Both verify that requests succeed, so a server cannot score by
returning errors quickly.
"""

import array
import hashlib
import json
import re
import resource
import shutil
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

_SOURCE = Path(__file__).with_name("load.c")
_LIMIT_SECONDS = 600.0


class LoadError(RuntimeError):
    """A load generator is missing or failed, or some of its requests failed."""


@dataclass(frozen=True, slots=True)
class Counted:
    """The JSON result of a load.c run: request and watch event counts, and their durations."""

    calls: int
    failed: int
    in_window: int
    seconds: float
    events: int
    event_seconds: float
    wrong_watchers: int

    @property
    def rate(self) -> float:
        """Successful requests per second in the measurement window."""
        return self.in_window / self.seconds


@dataclass(frozen=True, slots=True)
class Kind:
    """One request type in a mixed load: its messages, sent round-robin, and its share in
    percent.
    """

    path: str
    messages: Sequence[bytes]
    share: int


@dataclass
class Generators:
    """Runs the load generators, with a scratch directory for their files."""

    folder: Path
    busiest: float = field(default=0.0, init=False)
    """The peak fraction of one core that a generator has used since this was reset to 0."""

    def __post_init__(self) -> None:
        """Compiles load.c into the scratch directory."""
        compiler = shutil.which("cc") or shutil.which("gcc") or shutil.which("clang")
        if compiler is None:
            raise LoadError("no C compiler (cc) for tests/bench/load.c")
        self._load = self.folder / "load"
        subprocess.run([compiler, "-O2", "-o", self._load, _SOURCE], check=True)

    def h2load(
        self,
        port: int,
        path: str,
        body: bytes,
        connections: int,
        streams: int,
        seconds: float,
        scheme: str = "http",
    ) -> float:
        """Repeats one request with h2load, and returns the requests per second."""
        program = shutil.which("h2load")
        if program is None:
            raise LoadError("h2load is missing: install nghttp2-client")
        command = [
            *(program, "-D", _ms(seconds), "--warm-up-time", _ms(_warm_up(seconds))),
            *("-c", str(connections), "-m", str(streams), "-d", str(self._file(body))),
            *("-H", "content-type: application/grpc", "-H", "te: trailers"),
            f"{scheme}://127.0.0.1:{port}{path}",
        ]
        with self._watched():
            text = _output(command)
        rate = re.search(r"([\d.]+) req/s", text)
        answers = re.search(r"(\d+) failed, (\d+) errored", text)
        good = re.search(r"status codes: (\d+) 2xx", text)
        data = re.search(r"\((\d+)\) data", text)
        if not (rate and answers and good and data):
            raise LoadError(f"h2load printed {text!r}")
        # A gRPC error also has HTTP status 200, but no data. A message has at least five bytes.
        if answers.group(1, 2) != ("0", "0") or int(data[1]) < 5 * int(good[1]) or good[1] == "0":
            raise LoadError(f"h2load saw calls fail: {text}")
        return float(rate[1])

    def closed(
        self,
        port: int,
        path: str,
        body: bytes | Sequence[bytes],
        connections: int,
        streams: int,
        *options: str | int | Path,
        seconds: float | None = None,
        count: int | None = None,
    ) -> Counted:
        """Runs load.c in closed loop (one request in flight per stream), for `seconds` or `count`
        requests.
        """
        command = [
            *self._calls(port, path, body, connections),
            *("--streams", str(streams), *map(str, options)),
        ]
        if seconds is not None:
            command += _window(seconds)
        if count is not None:
            command += ["--count", str(count)]
        with self._watched():
            return _flawless(_output(command))

    def mixed(
        self,
        port: int,
        kinds: Sequence[Kind],
        connections: int,
        streams: int,
        *options: str | int | Path,
        seconds: float,
    ) -> tuple[Counted, list[list[float]]]:
        """Runs a closed-loop mix of request types. Also returns each type's latencies in ms."""
        command = [str(self._load), "--port", str(port), *_window(seconds)]
        command += ["--connections", str(connections), "--streams", str(streams)]
        files = [self.folder / f"kind{number}" for number in range(len(kinds))]
        for kind, file in zip(kinds, files, strict=True):
            command += ["--path", kind.path, "--body", str(self._file(*kind.messages))]
            command += ["--share", str(kind.share), "--records", str(file)]
        with self._watched():
            counted = _flawless(_output([*command, *map(str, options)]))
        return counted, [durations(file) for file in files]

    def paced(
        self,
        port: int,
        path: str,
        body: bytes | Sequence[bytes],
        connections: int,
        rate: int,
        *options: str | int | Path,
    ) -> Counted:
        """Runs load.c in open loop, at `rate` requests per second regardless of the
        server's speed.
        """
        command = self._calls(port, path, body, connections)
        return _flawless(_output([*command, "--rate", str(rate), *map(str, options)]))

    @contextmanager
    def pressing(
        self, port: int, path: str, body: bytes | Sequence[bytes], connections: int, **load: int
    ) -> Iterator["Latencies"]:
        """Runs load.c during the `with` block, at a fixed `rate` or in closed loop with `streams`.

        The yielded latencies are filled in when the block exits.
        """
        command = self._calls(port, path, body, connections)
        for name, value in load.items():
            command += [f"--{name}", str(value)]
        file = self.folder / "latencies"
        latencies = Latencies()
        with subprocess.Popen(
            [*command, "--until-stdin", "--records", str(file)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        ) as process:
            try:
                yield latencies
                out, error = process.communicate(timeout=_LIMIT_SECONDS)
            finally:
                process.kill()
        if process.returncode:
            raise LoadError(error.decode().strip())
        latencies.failed = _counted(out.decode()).failed
        latencies.calls = records(file)

    def echo(
        self, port: int, path: str, bodies: Sequence[bytes], connections: int, seconds: float
    ) -> Counted:
        """Runs load.c with one stream per body, which is sent again after each response."""
        command = [
            *(str(self._load), "--port", str(port), "--echo", path),
            *("--stream-body", str(self._file(*bodies)), "--stream-connections", str(connections)),
            *_window(seconds),
        ]
        with self._watched():
            return _flawless(_output(command))

    def watching(
        self, path: str, bodies: Sequence[bytes], connections: int, seen_by: int | None = None
    ) -> list[str]:
        """Returns load.c options that add one watcher per body.

        Each event must reach `seen_by` watchers, by default all of them.
        """
        return [
            *("--watch", path, "--stream-body", str(self._file(*bodies))),
            *("--stream-connections", str(connections), "--seen-by", str(seen_by or len(bodies))),
        ]

    def _calls(
        self, port: int, path: str, body: bytes | Sequence[bytes], connections: int
    ) -> list[str]:
        file = self._file(*([body] if isinstance(body, bytes) else body))
        return [
            *(str(self._load), "--port", str(port), "--path", path, "--body", str(file)),
            *("--connections", str(connections)),
        ]

    def _file(self, *bodies: bytes) -> Path:
        """Returns a file that contains the messages. Identical content reuses the file."""
        content = b"".join(bodies)
        file = self.folder / hashlib.sha256(content).hexdigest()
        if not file.exists():
            file.write_bytes(content)
        return file

    @contextmanager
    def _watched(self) -> Iterator[None]:
        begin, before = time.monotonic(), resource.getrusage(resource.RUSAGE_CHILDREN)
        yield
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        used = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
        self.busiest = max(self.busiest, used / (time.monotonic() - begin))


@dataclass
class Latencies:
    """The scheduled time (monotonic ns) and the latency (ns) of each request."""

    calls: list[tuple[int, int]] = field(default_factory=list)
    failed: int = 0

    def between(self, begin: int, end: int) -> list[float]:
        """Returns the latencies in ms of requests in flight between `begin` and `end` (ns)."""
        return [took / 1e6 for due, took in self.calls if due <= end and due + took >= begin]

    def rate(self, begin: int, end: int) -> float:
        """Returns the responses per second between `begin` and `end` (ns)."""
        return sum(begin <= due + took <= end for due, took in self.calls) / (end - begin) * 1e9


def records(file: Path) -> list[tuple[int, int]]:
    """Reads the (timestamp, duration) pairs, in nanoseconds, that load.c wrote."""
    flat = array.array("q", file.read_bytes())
    return list(zip(flat[::2], flat[1::2], strict=True))


def durations(file: Path) -> list[float]:
    """Reads the durations that load.c wrote, in milliseconds."""
    return [took / 1e6 for _, took in records(file)]


def _window(seconds: float) -> list[str]:
    return ["--seconds", str(seconds), "--warm-up", str(_warm_up(seconds))]


def _warm_up(seconds: float) -> float:
    return max(0.2, seconds / 4)


def _ms(seconds: float) -> str:
    return f"{seconds * 1000:.0f}ms"


def _output(command: Sequence[str]) -> str:
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=_LIMIT_SECONDS, check=False
    )
    if done.returncode:
        raise LoadError(f"{Path(command[0]).name}: {done.stderr.strip() or done.stdout.strip()}")
    return done.stdout


def _counted(text: str) -> Counted:
    return Counted(**json.loads(text))


def _flawless(text: str) -> Counted:
    counted = _counted(text)
    if counted.failed:
        raise LoadError(f"{counted.failed} calls failed, {counted.calls} succeeded")
    if counted.wrong_watchers:
        raise LoadError(f"{counted.wrong_watchers} watchers did not get each event once")
    return counted
