"""The directory's state: durable records, indexes over them, and parts for the background work.

The records (`records.py`) are kept in the metadata store:

    Group, Copy                    a block group, and each place that has its data
    Hold                           a pin or ref
    Session, Node, Lease           the clients and nodes
    Meta, Mark, Restored, Purged   the directory's identity, its restores and its purges

Each part has the soft state of one concern, with its cleanup, due times and dry-run copy
(`part.py`). Only a part's owners change its fields. Other modules call its methods.

    peers.py      membership    the link to each node
                  leases        when sessions and nodes expire
                  waits         clients that wait for a change
    space.py      admission     puts that wait for space
                  pacer         tenants' write bandwidth
                  evictor       where space must be freed
                  stuck_space   space that a node cannot free
    victims.py    usage         when and how often groups were used
                  ranking       the eviction order
                  chains        groups behind a gap, or on a node that is away
    moves.py      drains        moves off draining nodes
                  balancer      read load, and replicas of hot groups
                  repairs       promised copies and shared prefixes
                  loader        loads from shared stores
    recovery.py   inventories   the nodes' lists of their copies
                  store_watch   scans and outages of shared stores
                  purger        running purges

`DirectoryState` (`tables.py`) holds all of these, and names each part's owners. `config.py` has the
settings.
"""

from pinfold.core.directory.state.config import DirectoryConfig, StoreSpec
from pinfold.core.directory.state.moves import HotGroup, NodeReadRates
from pinfold.core.directory.state.part import TickTimes
from pinfold.core.directory.state.peers import NodeLink, Waiter
from pinfold.core.directory.state.records import (
    FORMAT,
    RECORD_TYPES,
    SELF_KEY,
    Copy,
    Group,
    GroupRecord,
    Hold,
    Lease,
    Mark,
    Meta,
    Node,
    NodePhase,
    Owner,
    Purged,
    Restored,
    Session,
)
from pinfold.core.directory.state.recovery import (
    InventoryComparison,
    OrderedScan,
    PartialInventory,
    ScanProgress,
)
from pinfold.core.directory.state.space import DeferredCommands, PrepaidReplicas, StrandedCopies
from pinfold.core.directory.state.tables import (
    DURABLE,
    INDEXES,
    LEASES,
    PARTS,
    DirectoryState,
    PendingWork,
    build_group_record,
    is_post_restore_inventory_pending,
)
from pinfold.core.directory.state.victims import (
    NEVER_USED,
    AccessStats,
    MissedChunk,
    PartialHits,
    Rank,
    Scope,
)

__all__ = [
    "DURABLE",
    "FORMAT",
    "INDEXES",
    "LEASES",
    "NEVER_USED",
    "PARTS",
    "RECORD_TYPES",
    "SELF_KEY",
    "AccessStats",
    "Copy",
    "DeferredCommands",
    "DirectoryConfig",
    "DirectoryState",
    "Group",
    "GroupRecord",
    "Hold",
    "HotGroup",
    "InventoryComparison",
    "Lease",
    "Mark",
    "Meta",
    "MissedChunk",
    "Node",
    "NodeLink",
    "NodePhase",
    "NodeReadRates",
    "OrderedScan",
    "Owner",
    "PartialHits",
    "PartialInventory",
    "PendingWork",
    "PrepaidReplicas",
    "Purged",
    "Rank",
    "Restored",
    "ScanProgress",
    "Scope",
    "Session",
    "StoreSpec",
    "StrandedCopies",
    "TickTimes",
    "Waiter",
    "build_group_record",
    "is_post_restore_inventory_pending",
]
