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
_RUN_TIMEOUT_S = 1200.0


class LoadError(RuntimeError):
    """A load generator is missing or failed, or some of its requests failed."""


@dataclass(frozen=True, slots=True)
class LoadSummary:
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
class RequestMixEntry:
    """One request type in a mixed load: its messages, sent round-robin, and its share in
    percent.
    """

    path: str
    messages: Sequence[bytes]
    share: int


@dataclass
class LoadGenerators:
    """Runs the load generators, with a scratch directory for their files."""

    directory: Path
    peak_cpu_fraction: float = field(default=0.0, init=False)
    """The peak fraction of one core that a generator has used since this was reset to 0."""

    def __post_init__(self) -> None:
        """Compiles load.c into the scratch directory."""
        compiler = shutil.which("cc") or shutil.which("gcc") or shutil.which("clang")
        if compiler is None:
            raise LoadError("no C compiler (cc) for benchmarks/load.c")
        self._load_binary = self.directory / "load"
        subprocess.run([compiler, "-O2", "-o", self._load_binary, _SOURCE], check=True)

    def h2load(
        self,
        port: int,
        path: str,
        body: bytes,
        connections: int,
        streams: int,
        seconds: float,
    ) -> float:
        """Repeats one request with h2load, and returns the requests per second."""
        program = shutil.which("h2load")
        if program is None:
            raise LoadError("h2load is missing: install nghttp2-client")
        command = [
            *(program, "-D", _ms(seconds), "--warm-up-time", _ms(_warm_up(seconds))),
            *("-c", str(connections), "-m", str(streams), "-d", str(self._message_file(body))),
            *("-H", "content-type: application/grpc", "-H", "te: trailers"),
            f"http://127.0.0.1:{port}{path}",
        ]
        with self._track_cpu():
            text = command_output(command)
        rate = re.search(r"([\d.]+) req/s", text)
        failures = re.search(r"(\d+) failed, (\d+) errored", text)
        successes = re.search(r"status codes: (\d+) 2xx", text)
        data = re.search(r"\((\d+)\) data", text)
        if not (rate and failures and successes and data):
            raise LoadError(f"h2load printed {text!r}")
        # A gRPC error also has HTTP status 200, but no data. A message has at least five bytes.
        if (
            failures.group(1, 2) != ("0", "0")
            or int(data[1]) < 5 * int(successes[1])
            or successes[1] == "0"
        ):
            raise LoadError(f"h2load saw calls fail: {text}")
        return float(rate[1])

    def closed_loop(
        self,
        port: int,
        path: str,
        body: bytes | Sequence[bytes],
        connections: int,
        streams: int,
        *options: str | int | Path,
        seconds: float | None = None,
        count: int | None = None,
    ) -> LoadSummary:
        """Runs load.c in closed loop (one request in flight per stream), for `seconds` or `count`
        requests.
        """
        command = [
            *self._base_command(port, path, body, connections),
            *("--streams", str(streams), *map(str, options)),
        ]
        if seconds is not None:
            command += _duration_options(seconds)
        if count is not None:
            command += ["--count", str(count)]
        with self._track_cpu():
            return _parse_successful(command_output(command))

    def mixed(
        self,
        port: int,
        kinds: Sequence[RequestMixEntry],
        connections: int,
        streams: int,
        *options: str | int | Path,
        seconds: float,
    ) -> tuple[LoadSummary, list[list[float]]]:
        """Runs a closed-loop mix of request types. Also returns each type's latencies in ms."""
        command = [str(self._load_binary), "--port", str(port), *_duration_options(seconds)]
        command += ["--connections", str(connections), "--streams", str(streams)]
        files = [self.directory / f"kind{number}" for number in range(len(kinds))]
        for kind, file in zip(kinds, files, strict=True):
            command += ["--path", kind.path, "--body", str(self._message_file(*kind.messages))]
            command += ["--share", str(kind.share), "--records", str(file)]
        with self._track_cpu():
            summary = _parse_successful(command_output([*command, *map(str, options)]))
        return summary, [read_durations_ms(file) for file in files]

    def open_loop(
        self,
        port: int,
        path: str,
        body: bytes | Sequence[bytes],
        connections: int,
        rate: int,
        *options: str | int | Path,
    ) -> LoadSummary:
        """Runs load.c in open loop, at `rate` requests per second regardless of the
        server's speed.
        """
        command = self._base_command(port, path, body, connections)
        return _parse_successful(
            command_output([*command, "--rate", str(rate), *map(str, options)])
        )

    @contextmanager
    def background_load(
        self, port: int, path: str, body: bytes | Sequence[bytes], connections: int, **load: int
    ) -> Iterator["Latencies"]:
        """Runs load.c during the `with` block, at a fixed `rate` or in closed loop with `streams`.

        The yielded latencies are filled in when the block exits.
        """
        command = self._base_command(port, path, body, connections)
        for name, value in load.items():
            command += [f"--{name}", str(value)]
        file = self.directory / "latencies"
        latencies = Latencies()
        with subprocess.Popen(
            [*command, "--until-stdin", "--records", str(file)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        ) as process:
            try:
                yield latencies
                out, error = process.communicate(timeout=_RUN_TIMEOUT_S)
            finally:
                process.kill()
        if process.returncode:
            raise LoadError(error.decode().strip())
        latencies.failed = _parse_summary(out.decode()).failed
        latencies.calls = read_records(file)

    def echo(
        self, port: int, path: str, bodies: Sequence[bytes], connections: int, seconds: float
    ) -> LoadSummary:
        """Runs load.c with one stream per body, which is sent again after each response."""
        command = [
            *(str(self._load_binary), "--port", str(port), "--echo", path),
            *(
                "--stream-body",
                str(self._message_file(*bodies)),
                "--stream-connections",
                str(connections),
            ),
            *_duration_options(seconds),
        ]
        with self._track_cpu():
            return _parse_successful(command_output(command))

    def watch_options(
        self, path: str, bodies: Sequence[bytes], connections: int, seen_by: int | None = None
    ) -> list[str]:
        """Returns load.c options that add one watcher per body.

        Each event must reach `seen_by` watchers, by default all of them.
        """
        return [
            *("--watch", path, "--stream-body", str(self._message_file(*bodies))),
            *("--stream-connections", str(connections), "--seen-by", str(seen_by or len(bodies))),
        ]

    def _base_command(
        self, port: int, path: str, body: bytes | Sequence[bytes], connections: int
    ) -> list[str]:
        file = self._message_file(*([body] if isinstance(body, bytes) else body))
        return [
            *(str(self._load_binary), "--port", str(port), "--path", path, "--body", str(file)),
            *("--connections", str(connections)),
        ]

    def _message_file(self, *bodies: bytes) -> Path:
        """Returns a file that contains the messages. Identical content reuses the file."""
        content = b"".join(bodies)
        file = self.directory / hashlib.sha256(content).hexdigest()
        if not file.exists():
            file.write_bytes(content)
        return file

    @contextmanager
    def _track_cpu(self) -> Iterator[None]:
        begin = time.monotonic()
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        yield
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        used = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
        self.peak_cpu_fraction = max(self.peak_cpu_fraction, used / (time.monotonic() - begin))


@dataclass
class Latencies:
    """The scheduled time (monotonic ns) and the latency (ns) of each request."""

    calls: list[tuple[int, int]] = field(default_factory=list)
    failed: int = 0

    def between(self, begin: int, end: int) -> list[float]:
        """Returns the latencies in ms of requests in flight between `begin` and `end` (ns)."""
        return [
            latency / 1e6 for due, latency in self.calls if due <= end and due + latency >= begin
        ]

    def rate(self, begin: int, end: int) -> float:
        """Returns the responses per second between `begin` and `end` (ns)."""
        return (
            sum(begin <= due + latency <= end for due, latency in self.calls) / (end - begin) * 1e9
        )


def read_records(file: Path) -> list[tuple[int, int]]:
    """Reads the (timestamp, duration) pairs, in nanoseconds, that load.c wrote."""
    flat = array.array("q", file.read_bytes())
    return list(zip(flat[::2], flat[1::2], strict=True))


def read_durations_ms(file: Path) -> list[float]:
    """Reads the durations that load.c wrote, in milliseconds."""
    return [latency / 1e6 for _, latency in read_records(file)]


def _duration_options(seconds: float) -> list[str]:
    return ["--seconds", str(seconds), "--warm-up", str(_warm_up(seconds))]


def _warm_up(seconds: float) -> float:
    return max(0.2, seconds / 4)


def _ms(seconds: float) -> str:
    return f"{seconds * 1000:.0f}ms"


def command_output(command: Sequence[str]) -> str:
    """Runs a command, and returns its standard output. Raises LoadError if it fails."""
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=_RUN_TIMEOUT_S, check=False
    )
    if done.returncode:
        raise LoadError(f"{Path(command[0]).name}: {done.stderr.strip() or done.stdout.strip()}")
    return done.stdout


def _parse_summary(text: str) -> LoadSummary:
    return LoadSummary(**json.loads(text))


def _parse_successful(text: str) -> LoadSummary:
    summary = _parse_summary(text)
    if summary.failed:
        raise LoadError(f"{summary.failed} calls failed, {summary.calls} succeeded")
    if summary.wrong_watchers:
        raise LoadError(f"{summary.wrong_watchers} watchers did not get each event once")
    return summary
