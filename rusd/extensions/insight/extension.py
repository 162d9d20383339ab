"""Connects the Insight service to a member."""

from collections.abc import Sequence

from rusd.api.rpc import Rpc
from rusd.config import Config
from rusd.extensions.insight.insight_service import InsightService
from rusd.extensions.insight.request_sampler import RequestSampler
from rusd.extensions.insight.yaml_service import YamlService
from rusd.node.environment import Environment
from rusd.server.extension import ClientApi, Extension, Node, ReplicatedState


class InsightExtension(Extension):
    """Serves key usage, key history and request load."""

    def attach(self, state: ReplicatedState, node: Node, _environment: Environment) -> None:
        self._keyspace = state.keyspace
        self._after_entry = node.entry_applier.after_entry
        self._settings = node.settings
        self._yaml = YamlService()

    def serve(self, api: ClientApi) -> Sequence[Rpc]:
        self.sampler = RequestSampler(
            api.dispatcher,
            self._after_entry,
            self._keyspace,
            api.authenticator,
            self.config.max_txn_ops,
        )
        self._settings.follow(self._apply_settings)
        service = InsightService(api.pipeline, self.sampler, api.revision_times, api.watch)
        return [*service.rpcs(), *self._yaml.rpcs()]

    def _apply_settings(self, config: Config) -> None:
        self.sampler.max_txn_ops = config.max_txn_ops

    async def stop(self) -> None:
        self._yaml.stop()
