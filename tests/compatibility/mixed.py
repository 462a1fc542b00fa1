"""Clusters in which some processes run an earlier release."""

from pinfold.testing import ChaosCluster


class MixedCluster(ChaosCluster):
    """The `old` processes run the release in `tree`, and `unaware` nodes are given one address."""

    def __init__(self, options, tree, old, unaware=()):
        super().__init__(options)
        self.tree = tree
        self.old = old
        self.unaware = unaware

    def start(self):
        """End with the first directory as the leader. It resigns if the nodes start slowly."""
        super().start()
        while len(self.directories) > 1 and (leader := self.leader()) != "directory":
            self.terminate(leader)
            self.wait_ready()
            self.restart(leader)

    def environment(self, name):
        return super().environment(name) | ({"PYTHONPATH": self.tree} if name in self.old else {})

    def _build_base_command(self, member):
        flags = ["--set", f"node.standbys={self.directory.endpoint}"]
        return super()._build_base_command(member) + flags * (member.name in self.unaware)
