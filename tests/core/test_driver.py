"""The driver emits outputs in order, and only after their step is durable."""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.backends.base import StoreClosed
from pinfold.backends.metadata.memory import Fault, MemoryStore
from pinfold.core.driver import Driver, TermEnded
from pinfold.core.effects import Instance, Ready, ReleaseInstance, Reply, Send
from pinfold.core.ids import CopyId, Peer, Tier
from pinfold.testing import KIT_SCHEMA
from pinfold.testing.records import Small

CLIENT = Peer("client/c")


class AllOutputsMachine:
    """A state machine whose every step persists a record and emits one output of each kind."""

    def step(self, event: int, now: int) -> Ready:
        operation = ReleaseInstance(event, Instance(CopyId(0, event, 0), Tier.SSD))
        return Ready(
            (("small", event, Small(event)),),
            (Send(CLIENT, f"sent {event}"),),
            (operation,),
            (Reply(CLIENT, f"replied {event}"),),
        )


class OutputRecorder(list[str]):
    """A fake transport and storage executor that record what they receive."""

    def send(self, target: str, message: str) -> None:
        self.append(message)

    def submit(self, operation: Any) -> None:
        self.append(f"worked {operation.job}")


def make_driver() -> tuple[Driver, MemoryStore, OutputRecorder]:
    store = MemoryStore(KIT_SCHEMA)
    recorder = OutputRecorder()
    return (
        Driver(AllOutputsMachine(), store=store, wire=recorder, bytework=recorder),
        store,
        recorder,
    )


def test_driver_emits_outputs_in_step_order() -> None:
    driver, _, outputs = make_driver()
    driver.handle(1, 0)
    driver.handle(2, 0)
    assert outputs == []
    driver.flush()
    assert outputs == ["sent 1", "worked 1", "replied 1", "sent 2", "worked 2", "replied 2"]


def test_driver_retries_commit_that_is_known_to_have_failed() -> None:
    """Outputs are emitted only if a retry of the commit succeeds (DUR-1)."""
    driver, store, outputs = make_driver()
    store.inject(*[Fault.REFUSED] * 2)
    driver.handle(1, 0)
    driver.flush()
    assert len(outputs) == 3
    store.inject(*[Fault.REFUSED] * 3)
    driver.handle(2, 0)
    with pytest.raises(TermEnded) as raised:
        driver.flush()
    assert raised.value.definite
    assert (len(outputs), list(store.load()["small"])) == (3, [1])


def test_commit_with_unknown_outcome_ends_term_and_emits_nothing() -> None:
    driver, store, outputs = make_driver()
    store.inject(Fault.UNKNOWN_DONE)
    driver.handle(1, 0)
    with pytest.raises(TermEnded) as raised:
        driver.flush()
    assert not raised.value.definite
    assert outputs == []
    store.reopen()
    assert list(store.load()["small"]) == [1]


@pytest.mark.parametrize("fault", ["refused", "unknown", "raised"])
def test_driver_refuses_use_after_a_failed_commit(fault: str) -> None:
    """The state machine is ahead of the store, so it would acknowledge a retry from memory."""
    driver, store, outputs = make_driver()
    if fault == "raised":
        store.close()
    else:
        store.inject(*{"refused": [Fault.REFUSED] * 3, "unknown": [Fault.UNKNOWN_LOST]}[fault])
    driver.handle(1, 0)
    with pytest.raises((TermEnded, StoreClosed)):
        driver.flush()
    store.reopen()
    with pytest.raises(TermEnded, match="load a new one from the store"):
        driver.handle(2, 0)
    driver.hold(AllOutputsMachine().step(3, 0))
    with pytest.raises(TermEnded, match="load a new one from the store"):
        driver.flush()
    assert outputs == []
