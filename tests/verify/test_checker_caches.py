"""The model checker's caches of enabled steps do not change the state space."""

from pinfold.verify.checker.check import check_world
from pinfold.verify.checker.successors import SuccessorGenerator
from pinfold.verify.checker.world_file import parse_world

# After a restart, the expiry of that node's old lease is no fault, but that of the other node is.
WORLD = """
about = "Either of two nodes restarts during a move."
setup = ["create g at n1", "write g", "unpin g"]
nodes = { n1.dram = 1, n2.dram = 1 }
groups.g = {}
clients.b = ["move g to n2"]
faults.crash_node = 1
"""


class NeverStores(dict):
    def __setitem__(self, key, value):
        pass


def test_state_space_is_the_same_without_the_caches(monkeypatch):
    cached = check_world(parse_world("restart", WORLD))
    initialize = SuccessorGenerator.__init__

    def initialize_without_caches(self, *arguments):
        initialize(self, *arguments)
        self._changes_by_directory = NeverStores()
        for caches in (self._changes_by_node, self._changes_by_client):
            caches[:] = [(position, mask, NeverStores()) for position, mask, _ in caches]

    monkeypatch.setattr(SuccessorGenerator, "__init__", initialize_without_caches)
    uncached = check_world(parse_world("restart", WORLD))
    assert cached.complete
    assert (cached.states, cached.transitions) == (uncached.states, uncached.transitions)
