"""What must be true of the cluster, given the commands that have run and how they have ended."""

from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path

from tests.sim.violation import require


class Belief:
    """The values that a fact may have. A command that fails may or may not have changed it."""

    def __init__(self, value):
        self.values = {value}

    def change(self, value, *, is_certain):
        self.values = {value} if is_certain else {*self.values, value}

    def is_surely(self, value):
        return self.values == {value}

    def settle(self, observed, what):
        """Checks an observation. All later ones must agree with it, also at other members."""
        require(observed in self.values, f"{what}: {observed}, but must be among {self.values}")
        self.values = {observed}


@dataclass
class Credential:
    """A client certificate from `rusd cert issue`."""

    user: str
    directory: Path
    works: Belief = field(default_factory=lambda: Belief(True))
    is_superseded: bool = False
    """Whether its user may have a later one, so that a rotation need not wait for this one."""
    predates_rotation: bool = False
    """Whether it is surely from the CA that the next completed rotation retires."""

    @property
    def files(self):
        names = "rusd-ca.crt", f"{self.user}.crt", f"{self.user}.key"
        return tuple(str(self.directory / each) for each in names)


class Model:
    """One cluster, from its `init` until its last copy is erased. Machines are given by name."""

    def __init__(self, founder, init_settings):
        self.founder = founder
        self.init_settings = init_settings
        self.cluster_id = 0
        """The ID in every response; 0 until the first."""
        self.is_member = defaultdict(lambda: Belief(False), {founder: Belief(True)})
        self.removed_at = {}
        """For a machine that is surely no member, the number of writes that it may know."""
        self.degraded = set()
        """The machines that have lost something that only a quorum can give back."""
        self.settings = defaultdict(lambda: Belief(None))
        """The cluster's settings by name. None stands for the default."""
        self.settings.update({name: Belief(value) for name, value in init_settings.items()})
        self.credentials = []
        self.recovery_keys = []
        """The files with the keys that may be in force."""
        self.replaced_keys = []
        self.is_rotating = False
        self.tokens = {}
        """For each token, the machine that has surely used it, or None."""
        self.writes = {}
        """The revisions of the acknowledged writes by key, oldest first."""
        self.latest_revision = 0
        """That of the last acknowledged write, even if a recovery has given it up."""

    def change_membership(self, name, *, is_member, is_certain):
        self.is_member[name].change(is_member, is_certain=is_certain)
        if self.is_member[name].is_surely(False):
            self.removed_at.setdefault(name, len(self.writes))
        else:
            self.removed_at.pop(name, None)

    def record_write(self, key, revision):
        latest = self.latest_revision
        require(revision > latest, f"a write gets revision {revision}, after {latest}")
        self.writes[key] = self.latest_revision = revision

    def record_recovery(self, kept_writes):
        self.writes = dict(kept_writes)
        self.removed_at = dict.fromkeys(self.removed_at, len(self.writes))

    def record_rotation(self, *, is_complete):
        for each in self.credentials:
            each.predates_rotation |= not self.is_rotating
            if each.is_superseded:
                each.works.change(False, is_certain=is_complete and each.predates_rotation)
        self.is_rotating = not is_complete

    def check_cluster_id(self, name, cluster_id):
        self.cluster_id = self.cluster_id or cluster_id
        require(cluster_id == self.cluster_id, name, "serves a second cluster")

    def check_copy(self, name, revision, found):
        """Checks a machine at `revision`. `found` has the revision of each key that it serves."""
        for number, (key, written_at) in enumerate(self.writes.items()):
            if written_at <= revision:
                require(found.get(key) == written_at, name, "has lost the write of", key)
                is_later = number >= self.removed_at.get(name, len(self.writes))
                require(not is_later, name, "is no member, but has the later write of", key)
