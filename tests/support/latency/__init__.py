"""Adds production latencies to members: a round trip between them, and slow disks.

They need Linux, and `cc` or strace, but no privileges.
"""

import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.support.members import Member, free_ports
from tests.support.programs import run_command
from tests.support.requirements import require_program


@contextmanager
def delayed_peer_link(
    member: Member, round_trip_s: float, command_prefix: Sequence[str] = ()
) -> Iterator[None]:
    """Adds `round_trip_s` to every connection to the member's peer URL, with or without TLS.

    Enter it before the member starts: a proxy takes the advertised port, and `member.flags` gets
    another one. While the member is down, connections are accepted and closed, not refused.
    `command_prefix` runs the proxy in the member's network namespace.
    """
    proxy = _compile("delay_proxy", member.directory, "-pthread")
    (port,) = free_ports(1)
    url = f"{member.peer_url.rpartition(':')[0]}:{port}"
    member.flags = (*member.flags, f"--listen-peer-urls={url}")
    arguments = (proxy, member.host, member.peer_port, port, round(round_trip_s / 2 * 1e9))
    command = [*command_prefix, *map(str, arguments)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline(), f"{command} exited"
            yield
        finally:
            process.kill()


def slow_disk_environment(directory: Path, read_delay_s: float = 0.001) -> dict[str, str]:
    """Returns a `Member.environment` in which every `pread` takes `read_delay_s` longer.

    The library is built in `directory`. It has no effect on etcd, which maps its file.
    """
    delay = f"-DDELAY_US={round(read_delay_s * 1e6)}"
    return {"LD_PRELOAD": str(_compile("slow_pread", directory, "-shared", "-fPIC", delay))}


def slow_flush_environment(directory: Path, delay_ms: int) -> dict[str, str]:
    """Returns a `Member.environment` in which RocksDB takes `delay_ms` longer for each SST file."""
    delay = f"-DDELAY_US={delay_ms * 1000}"
    return {"LD_PRELOAD": str(_compile("slow_flush", directory, "-shared", "-fPIC", delay))}


def slow_fsync_prefix(delay_ms: int) -> tuple[str, ...]:
    """Returns a command prefix that adds `delay_ms` to every fsync of etcd or rusd."""
    if not delay_ms:
        return ()
    calls = "fsync,fdatasync"
    options = ("-D", "-fqq", "--seccomp-bpf", "-o/dev/null", f"-etrace={calls}")
    return require_program("strace"), *options, f"-einject={calls}:delay_enter={delay_ms}ms"


def _compile(name: str, directory: Path, *options: str) -> Path:
    output = directory / name
    run_command("cc", "-O2", *options, "-o", output, Path(__file__).with_name(f"{name}.c"))
    return output
