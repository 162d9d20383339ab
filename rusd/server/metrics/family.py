"""Defines a metric: type, name, help text, labels, and the function that reads its values."""

from collections.abc import Callable, Mapping
from enum import Enum
from functools import partial
from typing import Final, NamedTuple, TypeAlias

from rusd.runtime.histogram import Histogram

Value: TypeAlias = float | Histogram
Reading: TypeAlias = Value | Mapping[tuple[str, ...], Value]
"""One value, or one for each combination of label values."""


class Kind(Enum):
    """The types of Prometheus' text format."""

    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


class Family(NamedTuple):
    kind: Kind
    name: str
    help: str
    read: Callable[[], Reading]
    """Returns the values. Called at each scrape, mostly on the event loop, so it must be quick."""
    labels: tuple[str, ...] = ()


counter: Final = partial(Family, Kind.COUNTER)
"""A number that only grows, from 0 at the start of the process."""
gauge: Final = partial(Family, Kind.GAUGE)
"""A number as it is now."""
histogram: Final = partial(Family, Kind.HISTOGRAM)
"""Observed values, such as durations, counted in buckets."""
