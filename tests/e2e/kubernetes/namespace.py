"""The Kubernetes namespace in which one check runs."""

from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

from tests.e2e.kubernetes.access import KubeAccess
from tests.e2e.kubernetes.api import KubeApiClient, KubeApiError, KubeObject

CHECK_TIMEOUT_S = 90
"""The timeout of each step of a check."""

TIMEOUT_FLAG = f"--timeout={CHECK_TIMEOUT_S}s"
CLIENTS = 8


class CheckNamespace:
    """A namespace for one check, with kubectl helpers and an API client."""

    def __init__(self, plane: KubeAccess, name: str) -> None:
        """Creates the namespace."""
        self.plane = plane
        self.name = name
        self.api = plane.api()
        self.api_path = f"/api/v1/namespaces/{name}"
        plane.kubectl("create", "namespace", name)

    def kubectl(self, *arguments: str, manifests: tuple[KubeObject, ...] = ()) -> str:
        """Runs kubectl in this namespace, and returns its output."""
        return self.plane.kubectl(f"--namespace={self.name}", *arguments, objects=manifests)

    def apply(self, *manifests: KubeObject) -> None:
        """Runs `kubectl apply` on the objects."""
        self.kubectl("apply", "-f", "-", manifests=manifests)

    def wait_for_rollout(self, workload: str) -> None:
        """Waits until a workload's rollout is complete."""
        self.kubectl("rollout", "status", workload, TIMEOUT_FLAG)

    def find(self, resource: str, path: str) -> list[str]:
        """Returns the values at a JSONPath in all objects of a resource."""
        return self.kubectl("get", resource, f"-o=jsonpath={{.items[*]{path}}}").split()

    def create(self, resource: str, items: Iterable[KubeObject]) -> int:
        """Creates objects with several concurrent clients. Returns how many were not forbidden."""

        def create(batch: list[KubeObject]) -> int:
            with closing(self.plane.api()) as api:
                return sum(_created(api, f"{self.api_path}/{resource}", each) for each in batch)

        manifests = list(items)
        with ThreadPoolExecutor(CLIENTS) as clients:
            return sum(clients.map(create, (manifests[part::CLIENTS] for part in range(CLIENTS))))


def _created(api: KubeApiClient, path: str, manifests: KubeObject) -> bool:
    try:
        api.call("POST", path, manifests)
    except KubeApiError as error:
        if error.status != 403:
            raise
        return False
    return True


@contextmanager
def assert_rejected(status: int) -> Iterator[None]:
    """Asserts that the request in the `with` block is rejected with this HTTP status."""
    try:
        yield
    except KubeApiError as error:
        if error.status != status:
            raise
    else:
        raise AssertionError(f"not rejected with {status}")


def is_rejected(status: int, call: Callable[[], object]) -> bool:
    """Returns whether `call` is rejected with this HTTP status. Other errors propagate."""
    try:
        call()
    except KubeApiError as error:
        if error.status != status:
            raise
        return True
    return False
