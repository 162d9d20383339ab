"""An API server's complaints about its store, from its log."""

import re
from pathlib import Path

_STORE = re.compile(r"etcd|grpc|rpc error|compact|cacher|reflector|watcher\.go|store\.go", re.I)
_ENDED = "Terminating all watchers"
"""Said of a resource whose definition was deleted."""

_KLOG = re.compile(r"([IWEF])\d{4} \S+ +\d+ (\S+?):\d+\] (.*)")
_VARYING = re.compile(r'0x[0-9a-f]+|[0-9a-f-]{16,}|\d+(\.\d+)*(ns|µs|ms|s)?\b|"ts":"[^"]*"')


def complaints(log: Path) -> set[str]:
    """The warnings and errors about the store so far, without figures that vary."""
    found = set()
    for line in log.read_text(errors="replace").splitlines():
        parts = _KLOG.match(line)
        if parts and parts[1] != "I" and _STORE.search(line) and _ENDED not in line:
            found.add(f"{parts[2]}: {_VARYING.sub('N', parts[3])}"[:300])
        elif '"logger":"etcd-client"' in line:
            found.add(_VARYING.sub("N", line)[:300])
    return found
