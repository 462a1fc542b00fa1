"""A directory on a raw `Driver`.

The application's duties in docs/embedding.md apply, and these in addition:

- Encode messages with `encode` and `decode`, which endpoints also use. `core.plain.pack` omits
  payloads. Pass a state machine only its own message types, such as `events.DirectoryEvent`.
- After a commit that failed or raised, `handle` and `flush` raise `TermEnded`. Call
  `start_directory` again.
- A directory that detects lost writes sets `state.halted`, and `flush` then raises `WorldError`.
- `Client(config, checksums={NAME: function})` verifies the data that it reads. The default has only
  `"crc32"`, and data with any other algorithm is returned unverified. `GotGroup.checksum` names the
  algorithm.
- A node needs a `NodeConfig`, a new `boot` ID for each process, and storage I/O such as
  `InlineExecutor`. Pass `group_slots=0`, which fits the largest group to the tiers: the default
  refuses groups above 32 KiB.
"""

import time

from pinfold.core.directory import Directory
from pinfold.core.directory.recovery.restoration import starting_revision_for_time
from pinfold.core.directory.state import DirectoryConfig
from pinfold.core.driver import Driver
from pinfold.core.events import Tick


def now():
    return time.monotonic_ns() // 1_000_000


def start_directory(store, wire):
    """`store` has `load()` and `commit(writes)`, and `wire` has `send(address, message)`."""
    tables = store.load()
    floor = starting_revision_for_time(time.time_ns())
    if tables.get("meta"):
        directory = Directory(DirectoryConfig(), Directory.load(tables))
        started = directory.start(now(), floor=floor)
    else:  # running nodes may hold data, so rebuild from them
        directory = Directory(DirectoryConfig(), Directory.blank("my-store"))
        started = directory.restore(now(), floor)
    driver = Driver(directory, store=store, wire=wire)
    driver.hold(started)
    return driver


def run_once(driver, messages):
    """Call this when messages arrive, and at the time `driver.alarm`."""
    for message in messages:
        driver.handle(message, now())  # step, and buffer the outputs
    if driver.alarm is not None and driver.alarm <= now():
        driver.handle(Tick(), now())
    driver.flush()  # commit once, then release the outputs in order
