"""The errors that a member raises for requests and during startup."""


class OverloadedError(Exception):
    """The request was rejected because the proposal queue is full."""


class CanceledError(Exception):
    """The client no longer awaits the request, so it was not proposed."""


class TimedOutError(Exception):
    """The request was not applied in time. It may still be applied later."""


class LeaderLostError(TimedOutError):
    """The request timed out after a leader change, in which it may have been lost."""


class ConnectionLostError(TimedOutError):
    """The request timed out after the connection to the leader, or to a quorum, was lost."""


class FeatureNotEnabledError(Exception):
    """The request uses a feature that the cluster enables only once its upgrade is finalized."""


class StoppedError(Exception):
    """The request was rejected or abandoned because the member is shutting down."""


class DivergedError(Exception):
    """The member serves no clients, because its Raft log has lost acknowledged entries or conflicts
    with the cluster's.
    """


class NoLeaderError(TimedOutError):
    """The request timed out, and there is no leader."""


class ReadTimeoutError(Exception):
    """A linearizable read timed out: either no quorum confirmed the read index, or this member did
    not apply up to that index in time.
    """


class LeaderChangedError(Exception):
    """This member is no longer the leader, so the request must go to the new one."""


class InternalReadError(Exception):
    """A read failed because of a bug in rusd."""


class ReconfigurationError(Exception):
    """A membership change is invalid, or is unsafe at the moment."""


class BadPeerUrlsError(ReconfigurationError):
    """The member has no peer URLs, or one of them is invalid."""


class NotEnoughStartedError(ReconfigurationError):
    """A membership change would leave too few started voters for a quorum."""


class UnhealthyError(ReconfigurationError):
    """A membership change is unsafe, because too few voters have been connected for the last
    `ReplicationLimits.health_interval_s`.
    """


class LearnerNotReadyError(ReconfigurationError):
    """The learner cannot be promoted because it has not caught up with the leader."""


class LeaderTransferError(Exception):
    """A leader transfer failed."""


class NotLeaderError(LeaderTransferError):
    """A leader transfer was requested from a member that is not the leader."""


class BadTransfereeError(LeaderTransferError):
    """The target of a leader transfer is not a voter."""


class TransferTimedOutError(LeaderTransferError):
    """The target of a leader transfer did not become the leader in time."""


class BootstrapError(Exception):
    """The member cannot bootstrap or join the cluster. The message is etcd's, where etcd
    has one.
    """


class RetiredError(BootstrapError):
    """The cluster has removed the member of a machine from `rusd init` or `rusd join`."""


class CorruptDataDirError(Exception):
    """The files in the data directory are inconsistent with each other."""
