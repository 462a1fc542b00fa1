"""An SSD tier for `node.ssd_backend`, whose writes wait while a file exists."""

from pathlib import Path

from pinfold.backends.tiers.ssd import SsdTier
from tests.support.waiting import wait_until


class GatedDisk(SsdTier):
    def __init__(self, folder, gate):
        super().__init__(folder)
        self._gate = Path(gate)

    def write(self, *arguments):
        wait_until(lambda: not self._gate.exists(), "the gate opens", 600)
        super().write(*arguments)
