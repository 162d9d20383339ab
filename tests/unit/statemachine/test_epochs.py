"""The stored format of the Raft log's epochs, and the ID of the first one."""

from hashlib import sha256

from rusd.raft.history import Epoch
from rusd.statemachine.epochs import EMPTY_CLUSTER_EPOCH, epoch_row, initial_epoch, load_epochs
from tests.support.state_machine import StateMachine


def test_epochs_are_loaded_in_log_order(machine: StateMachine) -> None:
    epochs = (Epoch(2, b"first", is_root=True), Epoch(256, b"second"))
    assert epoch_row(epochs[0]) == (b"epoch/\0\0\0\0\0\0\0\2", b"\1first")
    for epoch in reversed(epochs):
        machine.tables.state.put(*epoch_row(epoch))
    assert load_epochs(machine.tables.state) == epochs


def test_initial_epoch_is_the_same_in_every_release() -> None:
    digest = sha256(b"\0\0\0\1\0\0\0\2abc" + b"\0\0\0\2\0\0\0\0de").digest()
    assert initial_epoch([(b"a", b"bc"), (b"de", b"")]) == Epoch(1, digest[:16])
    assert Epoch(1, sha256().digest()[:16]) == EMPTY_CLUSTER_EPOCH
