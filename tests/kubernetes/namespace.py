"""A namespace of a cluster, in which one check does a user's work."""

from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

from tests.kubernetes.access import Access
from tests.kubernetes.api import Api, ApiError, Object

SECONDS = 90
"""The patience of a check."""

TIMEOUT = f"--timeout={SECONDS}s"
CLIENTS = 8


class Site:
    """A namespace for one check, used with kubectl; `api` does the rest."""

    def __init__(self, plane: Access, name: str) -> None:
        """Creates the namespace."""
        self.plane, self.name = plane, name
        self.api = plane.api()
        self.core = f"/api/v1/namespaces/{name}"
        plane.kubectl("create", "namespace", name)

    def kubectl(self, *arguments: str, given: tuple[Object, ...] = ()) -> str:
        """As the control plane's, in the namespace."""
        return self.plane.kubectl(f"--namespace={self.name}", *arguments, objects=given)

    def apply(self, *given: Object) -> None:
        """`kubectl apply` of them."""
        self.kubectl("apply", "-f", "-", given=given)

    def rollout(self, workload: str) -> None:
        """Wait until all of its pods are ready, in its newest form."""
        self.kubectl("rollout", "status", workload, TIMEOUT)

    def find(self, resource: str, path: str) -> list[str]:
        """The values at a JSON path, of every object of a kind."""
        return self.kubectl("get", resource, f"-o=jsonpath={{.items[*]{path}}}").split()

    def create(self, resource: str, made: Iterable[Object]) -> int:
        """Create them with a few clients at once; return how many were not forbidden."""

        def create(some: list[Object]) -> int:
            with closing(self.plane.api()) as api:
                return sum(_created(api, f"{self.core}/{resource}", each) for each in some)

        given = list(made)
        with ThreadPoolExecutor(CLIENTS) as clients:
            return sum(clients.map(create, (given[part::CLIENTS] for part in range(CLIENTS))))


def _created(api: Api, path: str, given: Object) -> bool:
    try:
        api.call("POST", path, given)
    except ApiError as error:
        if error.status != 403:
            raise
        return False
    return True


@contextmanager
def refused(status: int) -> Iterator[None]:
    """The call in the `with` block must be refused with this status."""
    try:
        yield
    except ApiError as error:
        if error.status != status:
            raise
    else:
        raise AssertionError(f"not refused with {status}")


def is_refused(status: int, call: Callable[[], object]) -> bool:
    """Whether the call is refused with this status; any other refusal is an error."""
    try:
        call()
    except ApiError as error:
        if error.status != status:
            raise
        return True
    return False
