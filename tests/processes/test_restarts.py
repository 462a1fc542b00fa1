"""A rolling restart of the nodes, as in an upgrade, while clients read from them."""

from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle
from threading import Event

import pytest

from pinfold.client import Connection, connect
from pinfold.client.loop import CallFailed
from pinfold.core.errors import Retry
from pinfold.processes.cluster import LocalCluster
from tests.processes.test_cluster_zmq import data, key, put, read
from tests.support.processes import small, with_defaults

pytestmark = pytest.mark.processes


def read_on(cache: Connection, names: Sequence[str], over: Event) -> Counter[str]:
    """Read the groups in rotation until `stop` is set, and count the outcomes.

    Each read must return the stored bytes or fail with a retryable refusal.
    """
    seen: Counter[str] = Counter()
    for name in cycle(names):
        if over.is_set():
            return seen
        try:
            got = cache.get_cache(key(name), timeout_ms=1_000)
        except CallFailed as failed:
            if (
                failed.refusal.info.retry is not Retry.AFTER
                and failed.refusal.reason != "DeadlineReached"
            ):
                raise
            seen[failed.refusal.reason] += 1
        else:
            assert [bytes(block) for block in got.data] == data(name)
            seen["read"] += 1
    return seen


@pytest.mark.parametrize(
    ("make", "groups"),
    [(small, 24), pytest.param(with_defaults, 450, marks=pytest.mark.nightly)],
    ids=["small", "defaults"],
)
def test_nodes_that_are_restarted_one_after_the_other_lose_nothing_while_they_are_read(
    make: Callable[..., LocalCluster], groups: int
) -> None:
    with (
        make("n1", "n2", "n3") as own,
        connect(own.endpoint) as cache,
        ThreadPoolExecutor() as readers,
    ):
        names = [f"{node} {number}" for node in own.nodes for number in range(groups // 3)]
        for name in names:
            put(cache, name, node=name[:2])
        over = Event()
        reads = [readers.submit(read_on, cache, some, over) for some in (names, names[::-1])]
        try:
            for node in own.nodes:
                assert own.terminate(node) == 0
                own.restart(node)
                own.wait_ready()
        finally:
            over.set()
        seen = sum((each.result() for each in reads), Counter[str]())
        assert seen["read"] > 0, seen
        for name in names:
            read(cache, name)
