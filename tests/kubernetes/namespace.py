"""The Kubernetes namespace in which one check runs."""

from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

from tests.kubernetes.access import Access
from tests.kubernetes.api import Api, ApiError, Object

SECONDS = 90
"""The timeout of each step of a check."""

TIMEOUT = f"--timeout={SECONDS}s"
CLIENTS = 8


class Site:
    """A namespace for one check, with kubectl helpers and an API client."""

    def __init__(self, plane: Access, name: str) -> None:
        """Creates the namespace."""
        self.plane, self.name = plane, name
        self.api = plane.api()
        self.core = f"/api/v1/namespaces/{name}"
        plane.kubectl("create", "namespace", name)

    def kubectl(self, *arguments: str, given: tuple[Object, ...] = ()) -> str:
        """Runs kubectl in this namespace, and returns its output."""
        return self.plane.kubectl(f"--namespace={self.name}", *arguments, objects=given)

    def apply(self, *given: Object) -> None:
        """Runs `kubectl apply` on the objects."""
        self.kubectl("apply", "-f", "-", given=given)

    def rollout(self, workload: str) -> None:
        """Waits until a workload's rollout is complete."""
        self.kubectl("rollout", "status", workload, TIMEOUT)

    def find(self, resource: str, path: str) -> list[str]:
        """Returns the values at a JSONPath in all objects of a resource."""
        return self.kubectl("get", resource, f"-o=jsonpath={{.items[*]{path}}}").split()

    def create(self, resource: str, made: Iterable[Object]) -> int:
        """Creates objects with several concurrent clients. Returns how many were not forbidden."""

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
    """Asserts that the request in the `with` block is rejected with this HTTP status."""
    try:
        yield
    except ApiError as error:
        if error.status != status:
            raise
    else:
        raise AssertionError(f"not rejected with {status}")


def is_refused(status: int, call: Callable[[], object]) -> bool:
    """Returns whether `call` is rejected with this HTTP status. Other errors propagate."""
    try:
        call()
    except ApiError as error:
        if error.status != status:
            raise
        return True
    return False
