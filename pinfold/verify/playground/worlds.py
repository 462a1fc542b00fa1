"""The worlds that the playground offers."""

from __future__ import annotations

from typing import Final

from pinfold.verify.checker.world_file import WorldFile, load_world, parse_world
from pinfold.verify.course.lessons import OWN

OPENING: Final = "put_pin_move"
# This world is for stepping by hand. With all its faults, it is too large for a complete search.
_OPENING_FILE: Final = '''
about = """Client a puts the group g on node n1, which takes a create and a write. It then pins g,
moves it to n2 and releases the pin. You can lose a message, and crash a node and the directory."""
[nodes.n1]
dram = 1
[nodes.n2]
dram = 1
[groups.g]
[clients]
a = ["create g at n1 unpinned", "write g whole", "pin g", "move g to n2 pinned", "unpin g"]
[faults]
drop = 1
crash_node = 1
crash_directory = 1
'''

BUGS_BY_WORLD: Final = {
    OPENING: ("source_goes_at_the_commit", "two_owners"),
    "moved_while_read": ("source_goes_at_the_commit", "two_owners"),
    "held_group": ("evicts_ignore_pins", "evicts_ignore_refs"),
    "lost_messages": ("two_owners", "orders_are_not_repeated"),
    "reader_dies": ("exits_are_not_noticed",),
    "lapse_forgotten": ("unknown_copies_stay",),
    "owner_dies_after_move": ("last_bytes_go", "retired_are_no_heirs"),
    "pipelined_commits": ("speaks_before_the_commit",),
    "move": ("two_owners", "moves_ignore_pins"),
}
"""The mutants that can be injected into each world. Each causes a violation within a few steps."""


def load_offered_world(name: str) -> WorldFile:
    """Return one of `BUGS_BY_WORLD`, which may be the playground's, the course's or a file."""
    texts = {**OWN, OPENING: _OPENING_FILE}
    return parse_world(name, texts[name]) if name in texts else load_world(name)
