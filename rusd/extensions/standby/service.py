"""The Standby service, which `rusd standby` and other rusd clusters call."""

from collections.abc import Awaitable, Callable
from copy import copy
from functools import partial
from typing import Any, Final

from rusd.api import errors
from rusd.api.batch import each_request
from rusd.api.method_permissions import Access
from rusd.api.pipeline import Pipeline, Read
from rusd.api.rpc import Audit, Rpc
from rusd.auth.store import AuthIdentity
from rusd.client import standby_methods
from rusd.client.methods import Method
from rusd.extensions.standby.commands import StandbyCommands
from rusd.extensions.standby.errors import EXPECTED_ERRORS, NoQuorumError
from rusd.extensions.standby.remote import explain
from rusd.node.read_barrier import ReadScope
from rusd.pb import standby_pb2 as pb
from rusd.runtime.tasks import BackgroundTasks
from rusd.wire.grpc import Code, Status
from rusd.wire.service import Responder, UnaryCall

_MAX_RUNNING_CHECKS: Final = 4
"""The most calls of Promote and Follow that a member serves at a time."""

_Handler = Callable[[Any], Awaitable[pb.PlanResponse]]


class StandbyService:
    """Implements `rusdstandby.Standby`. A refusal has the code FAILED_PRECONDITION."""

    def __init__(self, commands: StandbyCommands, pipeline: Pipeline) -> None:
        self._commands = commands
        self._pipeline = pipeline
        self._tasks = BackgroundTasks()
        self._running_checks = 0

    def rpcs(self) -> list[Rpc]:
        """Returns the service's RPCs."""

        def command(method: Method[Any, Any], handler: _Handler, route: str) -> Rpc:
            handle = each_request(method.request.FromString, partial(self._handle, method, handler))
            return Rpc(method.path, handle, Access.ROOT, Audit.ALL, route)

        read = Read(
            parse=pb.StatusRequest.FromString,
            scope=lambda call: ReadScope.CLUSTER if call.request.linearizable else None,
            authorize=self._authorize_status,
            execute=lambda call: self._commands.status(call.request),
            is_small=lambda request: not request.with_quotas,
        )
        return [
            Rpc(
                standby_methods.STATUS.path, read, Access.ANY_USER, Audit.DENIALS, "standby/status"
            ),
            command(standby_methods.PROMOTE, self._commands.promote, "standby/promote"),
            command(standby_methods.ABORT, self._commands.abort, "standby/abort"),
            command(standby_methods.FOLLOW, self._commands.follow, "standby/follow"),
        ]

    def _authorize_status(self, identity: AuthIdentity | None, request: pb.StatusRequest) -> None:
        if request.with_quotas:
            self._pipeline.authenticator.authorizer.check_admin(identity)

    def stop(self) -> None:
        """Fails the calls in progress, at shutdown. A switchover that has begun continues."""
        for task in self._tasks:
            task.cancel()

    def _handle(
        self, method: Method[Any, Any], handler: _Handler, call: UnaryCall, request: Any
    ) -> None:
        client, tag, _, _ = call
        # Promote and Follow may hash or compare the whole database, so only a few of them may run
        # at a time.
        cost = int(method in (standby_methods.PROMOTE, standby_methods.FOLLOW))
        if cost and self._running_checks >= _MAX_RUNNING_CHECKS:
            client.fail(tag, errors.REQUEST_TOO_MANY_REQUESTS)
        else:
            self._running_checks += cost
            # The command may keep running after its gRPC call has ended. Pass it a copy of the
            # request without unknown protobuf fields, so that it does not keep their memory in use.
            request.DiscardUnknownFields()
            self._tasks.start(self._serve(client, tag, handler, copy(request), cost))

    async def _serve(
        self, caller: Responder, tag: int, handler: _Handler, request: object, cost: int
    ) -> None:
        failure: Status | None = errors.STOPPED
        try:
            response = await handler(request)
            caller.reply(tag, self._pipeline.header() + response.SerializeToString())
            failure = None
        except EXPECTED_ERRORS as error:
            code = (
                Code.UNAVAILABLE if isinstance(error, NoQuorumError) else Code.FAILED_PRECONDITION
            )
            failure = Status(code, f"rusd: {explain(error)}")
        except Exception:
            failure = errors.INTERNAL
            raise
        finally:
            self._running_checks -= cost
            if failure is not None:
                caller.fail(tag, failure)
