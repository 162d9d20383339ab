"""The dimensions of an environment, and the combinations that are tested."""

from itertools import combinations, product
from typing import Final, NamedTuple

RESOLVERS: Final = (
    "healthy",
    "slow",  # each response takes 3 s
    "first-dead",  # the first of two name servers is silent
    "first-servfail",
    "reverse-dead",
    "reverse-servfail",
    "aaaa-dead",  # queries for IPv6 addresses that do not exist get no response
    "stopped-dead",  # nor do those for members that do not run, as in Docker Compose
    "late",  # a member's records appear some seconds after its start
    "changing",  # a member restarts with new addresses
    "several-ptr",  # the first name of an address is unrelated
    "hosts-file",  # no DNS; the names are aliases on a second line
)
FAMILIES: Final = ("ipv4", "ipv6", "dual", "ipv6-dropped", "ipv4-dropped")
NAME_FORMS: Final = {
    "full": "{}.etcd.cluster.test",
    "two-labels": "{}.etcd",
    "one-label": "{}",
    "final-dot": "{}.etcd.cluster.test.",
    "upper-case": "{}.ETCD.Cluster.test",
    "underscore": "{}_a.etcd.cluster.test",
    "advertised-ip": "{}.etcd.cluster.test",  # only --initial-cluster has the names
}
VALID_CERTIFICATES: Final = ("own-name", "none", "all-names", "wildcard", "with-ip", "intermediate")
INVALID_CERTIFICATES: Final = (
    "other-name",
    "common-name-only",
    "partial-wildcard",
    "parent-wildcard",
    "other-ca",
    "expired",
    # The server certificates are valid, but not the ones with which members dial.
    "dials-as-other-host",
    "dials-as-number",
    "dials-with-nul",
)


class Combination(NamedTuple):
    """One environment. Its name is the values, joined by commas."""

    resolver: str = "healthy"
    family: str = "ipv4"
    names: str = "full"
    certificate: str = "own-name"

    def __str__(self) -> str:
        return ",".join(self)

    @property
    def has_valid_certificates(self) -> bool:
        """Whether members can prove their identity. For a wildcard, that takes a reverse lookup."""
        if self.certificate == "wildcard":
            return not self.resolver.startswith("reverse") and self.names != "one-label"
        return self.certificate in VALID_CERTIFICATES


def all_combinations() -> list[Combination]:
    """Returns each value alone, each pair of valid values, and wrong names under DNS faults."""
    dimensions = (RESOLVERS, FAMILIES, tuple(NAME_FORMS), VALID_CERTIFICATES)
    chosen = [
        Combination(**{field: value})
        for field, values in zip(Combination._fields, dimensions, strict=True)
        for value in values
    ]
    candidates = {each: set(combinations(each, 2)) for each in product(*dimensions)}
    uncovered = set[tuple[str, str]]().union(*candidates.values())
    uncovered.difference_update(*(candidates[each] for each in chosen))
    while uncovered:
        best = max(candidates, key=lambda each: len(candidates[each] & uncovered))
        chosen.append(Combination(*best))
        uncovered -= candidates[best]
    chosen += [Combination(certificate=each) for each in INVALID_CERTIFICATES]
    faulty = ("first-dead", "reverse-dead", "reverse-servfail", "stopped-dead")
    chosen += [Combination(each, certificate="dials-as-other-host") for each in faulty]
    return list(dict.fromkeys(chosen))
