"""One directory's turn in `test_node_restart.py`: it takes over the records, and takes one step.

It runs on the source tree of either release, and prints the groups that then hit.
"""

import json
import sys

from pinfold.backends.metadata.lmdb import LmdbStore
from pinfold.core import commands
from pinfold.core.directory import Directory
from pinfold.core.directory.state import FORMAT, RECORD_TYPES
from pinfold.core.ids import Peer
from pinfold.core.reports import Register
from tests.support.directory_harness import (
    CLIENT,
    N1,
    DirectoryHarness,
    group_id_of,
    make_inventory_entry,
)

KEPT = "A", "B"
NAMES = {group_id_of(name): name for name in (*KEPT, "lost")}


def finish_batches(world):
    while world.state.membership.expiring_nodes or world.state.inventories.comparing:
        world.tick()


def take_step(world, step):
    if step == "stop":
        for name in NAMES.values():
            world.put(name)
        world.send_heartbeat(N1, last=True)
    elif step == "register":
        finish_batches(world)
        world.step(Register(N1, "b2", Peer("node/new"), 100, over=world.incarnation_of(N1)))
    else:
        kept = [world.state.copies[group_id_of(name)][0].id for name in KEPT]
        world.send_inventory(N1, [make_inventory_entry(copy) for copy in kept])
    finish_batches(world)


def main(step, source, target):
    world = DirectoryHarness(N1, housekeeping_items=1)
    if step != "stop":
        with LmdbStore(source, RECORD_TYPES, versions=FORMAT) as store:
            world.store.commit([(table, key, None) for table, key, _ in world.store.scan()])
            world.store.commit(list(store.scan()))
        world.directory = Directory(world.config, Directory.load(world.store.load()))
        world.restart()
    take_step(world, step)
    located = world.send_request(commands.Locate(CLIENT, "l", tuple(NAMES), prefix=False))
    print(json.dumps([NAMES[route.group] for route in located.routes]))
    with LmdbStore(target, RECORD_TYPES, versions=FORMAT) as store:
        store.fence(1)
        store.commit(list(world.store.scan()))


if __name__ == "__main__":
    main(*sys.argv[1:])
