"""Tests of the order of the callbacks that follow an applied entry."""

from collections.abc import Callable

from rusd.node.after_entry import AfterEntryHooks, AfterEntryPhase


def test_hooks_are_ordered_by_phase_and_then_by_subscription() -> None:
    def new_callback() -> Callable[[], None]:
        return lambda: None

    hooks = AfterEntryHooks()
    flush, truncate, check_space_quota, observe, notify = (new_callback() for _ in range(5))
    hooks.subscribe(AfterEntryPhase.FLUSH, flush)
    hooks.subscribe(AfterEntryPhase.MAINTAIN, truncate)
    hooks.subscribe(AfterEntryPhase.MAINTAIN, check_space_quota)
    hooks.subscribe(AfterEntryPhase.OBSERVE, observe)
    assert hooks.callbacks == [observe, truncate, check_space_quota, flush]
    hooks.unsubscribe(observe)
    hooks.subscribe(AfterEntryPhase.NOTIFY_WATCHERS, notify)
    assert hooks.callbacks == [truncate, check_space_quota, notify, flush]
