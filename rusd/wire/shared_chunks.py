"""Counts a chunk of data once, although many streams' send queues refer to it.

A watch event is encoded once, and the send queue of each watcher refers to those same bytes. If 300
frozen watchers have an event of 1 MB queued, their queues add up to 300 MB, but the member holds
1 MB. So the memory budget takes such chunks out of each connection's total, and adds
`SharedChunks.size_bytes` instead.
"""

from typing import Final

MIN_SHARED_BYTES: Final = 1024
"""A smaller chunk counts in each queue, because tracking it would save little."""
_REFERENCE_BYTES: Final = 256
"""The approximate memory that each queue needs for a message besides its shared chunk: the length
prefix, the response header and the queue's entries.
"""


def shared_part(chunk: bytes) -> int:
    """Returns how many bytes of a chunk count only once. The rest counts in each queue."""
    return len(chunk) - _REFERENCE_BYTES


class SharedChunks:
    """Counts the references to queued chunks, which are identified by object, not by content."""

    def __init__(self) -> None:
        self._references_by_id: dict[int, int] = {}
        self.size_bytes = 0
        """The total `shared_part` of the distinct chunks."""

    def add(self, chunk: bytes) -> None:
        """Records a reference to `chunk`. The caller must keep the chunk until `remove`, because
        Python reuses the IDs of freed objects.
        """
        key = id(chunk)
        references = self._references_by_id.get(key, 0)
        self._references_by_id[key] = references + 1
        if not references:
            self.size_bytes += shared_part(chunk)

    def remove(self, chunk: bytes) -> None:
        """Drops a reference that `add` has recorded."""
        key = id(chunk)
        references = self._references_by_id.pop(key) - 1
        if references:
            self._references_by_id[key] = references
        else:
            self.size_bytes -= shared_part(chunk)
