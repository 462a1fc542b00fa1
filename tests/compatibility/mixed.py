"""Clusters in which some processes run an earlier release."""

from pinfold.testing import ChaosCluster


class MixedCluster(ChaosCluster):
    """The `old` processes run the release in `tree`, and `unaware` nodes are given one address."""

    def __init__(self, options, tree, old, unaware=()):
        super().__init__(options)
        self.tree = tree
        self.old = old
        self.unaware = unaware

    def environment(self, name):
        return super().environment(name) | ({"PYTHONPATH": self.tree} if name in self.old else {})

    def _build_base_command(self, member):
        flags = ["--set", f"node.standbys={self.directory.endpoint}"]
        return super()._build_base_command(member) + flags * (member.name in self.unaware)
