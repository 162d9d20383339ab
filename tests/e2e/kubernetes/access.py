"""Administrator access to a Kubernetes API server."""

import json
import ssl
import subprocess
from collections.abc import Sequence
from pathlib import Path

from tests.e2e.kubernetes.api import KubeApiClient, KubeObject


class KubeAccess:
    """Runs kubectl, and creates API clients for work that kubectl is too slow for."""

    def __init__(
        self,
        kubectl: Path,
        kubeconfig: Path,
        address: tuple[str, int],
        context: ssl.SSLContext,
        token: str = "",
    ) -> None:
        """Stores the settings without connecting."""
        self._kubectl = kubectl
        self._kubeconfig = kubeconfig
        self._address = address
        self._context = context
        self.token = token
        """The administrator's bearer token, which `api` uses by default."""

    def api(self, token: str = "", seconds: float = 30.0) -> KubeApiClient:
        """Returns a new API client, with the administrator's token unless another is given."""
        return KubeApiClient(self._address, self._context, token or self.token, seconds)

    def kubectl_command(self, *arguments: str) -> list[str]:
        """Returns the full kubectl command line for `arguments`."""
        return [
            str(self._kubectl),
            f"--kubeconfig={self._kubeconfig}",
            f"--cache-dir={self._kubeconfig.with_name('kubectl-cache')}",
            *arguments,
        ]

    def kubectl(self, *arguments: str, objects: Sequence[KubeObject] = ()) -> str:
        """Runs kubectl with `objects` on stdin, and returns its output. Raises
        CalledProcessError.
        """
        document = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
        return subprocess.run(
            self.kubectl_command(*arguments),
            input=document if objects else "",
            capture_output=True,
            text=True,
            check=True,
        ).stdout
