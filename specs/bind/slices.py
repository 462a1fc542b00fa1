"""Slices: named, bounded configurations of the model, shared by TLC and the real state machines.

A slice sets the numbers of nodes, sessions and copies, and how often each kind of event may occur.
"""

from __future__ import annotations

from attrs import define, field

BUDGETS = (
    "create",
    "move",
    "replicate",
    "close",
    "restart",
    "lapse",
    "crash",
    "register",
    "twist",
    "tell",
    "hear",
)
"""The names of the budgets that limit how often each kind of step occurs, in a fixed order.

They are the fields of the TLA+ model's variable "left". Four of the names need explanation:

- `lapse`: a node's lease expires.
- `twist`: an irregular step occurs while a copy is created.
- `tell`: a node sends an inventory.
- `hear`: the directory processes an inventory, or a report about an unknown copy.
"""


@define(frozen=True)
class ModelConfiguration:
    """A bounded configuration of the TLA+ model.

    If `edges` is set, labeled edges are compared as well as states. `ci` means that the
    configuration is small enough to check on every change.
    """

    name: str
    description: str
    nodes: int
    sessions: int
    copies: int
    budget: dict[str, int] = field(factory=dict)
    pins: int = 1
    touch: int = 1
    edges: bool = False
    ci: bool = False

    def initial_budgets(self) -> tuple[int, ...]:
        return tuple([self.budget.get(name, 0) for name in BUDGETS])

    def format_tla_module(self) -> str:
        """Return the TLA+ module that defines the constants of this model configuration."""
        budget = ", ".join(
            f"{name} |-> {count}"
            for name, count in zip(BUDGETS, self.initial_budgets(), strict=True)
        )
        return (
            f"---- MODULE {self.name} ----\nEXTENDS pinfold\n"
            f"SliceNode == 1..{self.nodes}\nSliceSession == 1..{self.sessions}\n"
            f"SliceBudget == [{budget}]\n====\n"
        )

    def format_tlc_config(self, *checks: str) -> str:
        """Return the text of TLC's configuration file, with the lines in `checks` appended."""
        constants = (
            "CONSTANTS Node <- SliceNode Session <- SliceSession Budget <- SliceBudget None = "
            "None\n"
            f"MaxCopies = {self.copies} MaxPins = {self.pins} MaxTouch = {self.touch}\n"
        )
        return constants + "SPECIFICATION Spec\n" + "".join(check + "\n" for check in checks)


SLICES = {
    each.name: each
    for each in (
        ModelConfiguration(
            "tiny",
            "one node, one session, one copy: create, write, seal, pin, ref, evict, free",
            1,
            1,
            1,
            {"create": 1, "twist": 1},
            edges=True,
            ci=True,
        ),
        ModelConfiguration(
            "write",
            "the same with a second copy, and the session may end",
            1,
            1,
            2,
            {"create": 2, "close": 1, "twist": 1},
            edges=True,
        ),
        ModelConfiguration(
            "share",
            "one node, two sessions: both take pins and refs, and either may end",
            1,
            2,
            1,
            {"create": 1, "close": 2, "twist": 1},
            pins=2,
        ),
        ModelConfiguration(
            "move",
            "two nodes: a move with commit, abort and cancel, under pins and readers",
            2,
            1,
            2,
            {"create": 1, "move": 1, "twist": 2},
            edges=True,
        ),
        ModelConfiguration(
            "back",
            "two nodes: a move, and a move back onto the retiring copy",
            2,
            1,
            2,
            {"create": 1, "move": 2},
            touch=0,
        ),
        ModelConfiguration(
            "restart",
            "two nodes: a move, and the directory restarts at any point of it",
            2,
            1,
            2,
            {"create": 1, "move": 1, "restart": 1},
            pins=0,
            touch=0,
        ),
        ModelConfiguration(
            "repair",
            "one node: the directory restarts, inventories are delayed",
            1,
            1,
            1,
            {"create": 1, "restart": 1, "twist": 1, "tell": 1, "hear": 2},
            edges=True,
        ),
        ModelConfiguration(
            "lapse",
            "one node: its lease ends, it returns in the same boot",
            1,
            1,
            1,
            {"create": 1, "lapse": 1, "register": 1, "twist": 1, "tell": 1, "hear": 2},
        ),
        ModelConfiguration(
            "boots",
            "one node: its process dies, and a late registration of the old boot arrives",
            1,
            1,
            1,
            {"create": 1, "crash": 1, "lapse": 1, "register": 2, "hear": 1},
            touch=0,
        ),
        ModelConfiguration(
            "heirs",
            "two nodes: a replica, and the owner is permanently unreachable",
            2,
            1,
            2,
            {"create": 1, "replicate": 1, "lapse": 1},
            pins=0,
            touch=0,
        ),
        ModelConfiguration(
            "spares",
            "two nodes: a move, and the new owner is lost while the old copy retires",
            2,
            1,
            2,
            {"create": 1, "move": 1, "lapse": 1},
            pins=0,
            touch=0,
        ),
    )
}

WALKS = (
    ModelConfiguration(
        "quiet_walks",
        "two nodes, two sessions: moves and replicas, no crashes",
        2,
        2,
        4,
        {"create": 2, "move": 3, "replicate": 1, "close": 1, "twist": 2, "tell": 1, "hear": 2},
        touch=2,
    ),
    ModelConfiguration(
        "wild_walks",
        "three nodes, two sessions, all kinds of events",
        3,
        2,
        5,
        {
            "create": 3,
            "move": 3,
            "replicate": 2,
            "close": 1,
            "restart": 1,
            "lapse": 2,
            "crash": 1,
            "register": 3,
            "twist": 2,
            "tell": 2,
            "hear": 4,
        },
    ),
)
"""Model configurations too large to enumerate, which TLC samples with random walks."""
