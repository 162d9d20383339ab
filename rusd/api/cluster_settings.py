"""The `rusd.Config` gRPC service, which changes and shows the cluster's settings."""

from collections.abc import Awaitable, Callable
from typing import Any

from google.protobuf.message import Message

from rusd.api import errors
from rusd.api.async_handlers import cancel_with_call
from rusd.api.batch import each_request
from rusd.api.method_permissions import Access
from rusd.api.pipeline import Call, Read
from rusd.api.rpc import Audit, Rpc
from rusd.maintenance.cluster_settings import (
    ChangeFailedError,
    ClusterSettings,
    InvalidSettingError,
)
from rusd.maintenance.setting_table import SETTINGS
from rusd.node.errors import FeatureNotEnabledError
from rusd.node.linearizable_read import UNCONFIRMED_READ_ERRORS
from rusd.node.read_barrier import ReadScope
from rusd.node.response_header import ResponseHeaderEncoder
from rusd.pb import settings_pb2 as pb
from rusd.runtime.tasks import BackgroundTasks
from rusd.wire.grpc import Code, Status
from rusd.wire.service import UnaryCall, UnaryClient


class ConfigService:
    """Serves `rusd config`. A standby does not forward changes, because it has its own settings."""

    def __init__(self, settings: ClusterSettings, headers: ResponseHeaderEncoder) -> None:
        self._settings = settings
        self._headers = headers
        self._tasks = BackgroundTasks()

    def rpcs(self) -> list[Rpc]:
        """Returns the service's RPCs."""
        show = Read(
            parse=pb.ConfigShowRequest.FromString,
            scope=lambda _: ReadScope.CLUSTER,
            execute=self._show,
        )
        return [
            self._change_rpc("Set", pb.ConfigSetRequest, self._set),
            self._change_rpc("Unset", pb.ConfigUnsetRequest, self._unset),
            Rpc("/rusd.Config/Show", show, Access.ROOT, Audit.DENIALS, "config/show"),
        ]

    def _change_rpc(
        self, method: str, request_type: type[Message], change: Callable[[Any], Awaitable[None]]
    ) -> Rpc:
        """Declares an RPC that changes the setting which its request names."""

        async def respond(client: UnaryClient, tag: int, request: Any) -> None:
            try:
                await change(request)
            except InvalidSettingError as error:
                client.fail(tag, Status(Code.INVALID_ARGUMENT, f"rusd: {error}"))
            except ChangeFailedError as error:
                client.fail(
                    tag, error.status if isinstance(error.status, Status) else errors.TIMEOUT
                )
            except (FeatureNotEnabledError, *UNCONFIRMED_READ_ERRORS) as error:
                client.fail(tag, errors.status_of(error))
            except Exception:
                client.fail(tag, errors.INTERNAL)
                raise
            else:
                response = pb.ConfigResponse(settings=[self._settings.describe(request.name)])
                client.reply(tag, self._headers.encode(0, response.SerializeToString()))

        def handle(call: UnaryCall, request: Message) -> None:
            client, tag, _, _ = call
            cancel_with_call(self._tasks.start(respond(client, tag, request)), client, tag)

        handler = each_request(request_type.FromString, handle)
        route = f"config/{method.lower()}"
        return Rpc(f"/rusd.Config/{method}", handler, Access.ROOT, Audit.ALL, route)

    async def _set(self, request: pb.ConfigSetRequest) -> None:
        await self._settings.set(request.name, request.value)

    async def _unset(self, request: pb.ConfigUnsetRequest) -> None:
        await self._settings.unset(request.name)

    def _show(self, _call: Call[pb.ConfigShowRequest]) -> pb.ConfigResponse:
        return pb.ConfigResponse(settings=map(self._settings.describe, SETTINGS))
