"""Runs the conformance suite on the block manager."""

import asyncio
import tempfile

from manager import BlockManager

from pinfold.testing import EmbeddingSuite

with tempfile.TemporaryDirectory() as folder:
    host = BlockManager(folder)
    asyncio.run(EmbeddingSuite(start=host.start, kill=host.kill, connect=host.connect).run())
