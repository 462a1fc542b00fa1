"""The driver emits outputs in order, and only after their step is durable."""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.backends.metadata.memory import Fault, MemoryStore
from pinfold.core.driver import Driver, TermEnded
from pinfold.core.effects import Instance, Ready, ReleaseInstance, Reply, Send
from pinfold.core.ids import CopyId, Peer, Tier
from pinfold.testing import KIT_SCHEMA
from pinfold.testing.records import Small

C = Peer("client/c")


class Everything:
    """A state machine whose every step persists a record and emits one output of each kind."""

    def step(self, event: int, now: int) -> Ready:
        work = ReleaseInstance(event, Instance(CopyId(0, event, 0), Tier.SSD))
        return Ready(
            (("small", event, Small(event)),),
            (Send(C, f"sent {event}"),),
            (work,),
            (Reply(C, f"replied {event}"),),
        )


class Ports(list[str]):
    """A fake transport and storage executor that record what they receive."""

    def send(self, target: str, message: str) -> None:
        self.append(message)

    def submit(self, work: Any) -> None:
        self.append(f"worked {work.job}")


def driven() -> tuple[Driver, MemoryStore, Ports]:
    store, ports = MemoryStore(KIT_SCHEMA), Ports()
    return Driver(Everything(), store=store, wire=ports, bytework=ports), store, ports


def test_outputs_leave_in_the_order_of_steps_and_of_what_each_asks_for() -> None:
    driver, _, left = driven()
    driver.handle(1, 0)
    driver.handle(2, 0)
    assert left == []
    driver.flush()
    assert left == ["sent 1", "worked 1", "replied 1", "sent 2", "worked 2", "replied 2"]


def test_a_commit_that_surely_did_not_happen_is_tried_again_and_said_only_if_it_happens() -> None:
    """Outputs are emitted only if a retry of the commit succeeds (DUR-1)."""
    driver, store, left = driven()
    store.inject(*[Fault.REFUSED] * 2)
    driver.handle(1, 0)
    driver.flush()
    assert len(left) == 3
    store.inject(*[Fault.REFUSED] * 3)
    driver.handle(2, 0)
    with pytest.raises(TermEnded) as ended:
        driver.flush()
    assert ended.value.definite
    assert (len(left), list(store.load()["small"])) == (3, [1])


def test_a_commit_that_may_have_happened_ends_the_term_and_nothing_is_said() -> None:
    driver, store, left = driven()
    store.inject(Fault.UNKNOWN_DONE)
    driver.handle(1, 0)
    with pytest.raises(TermEnded) as ended:
        driver.flush()
    assert not ended.value.definite
    assert left == []
    store.reopen()
    assert list(store.load()["small"]) == [1]
