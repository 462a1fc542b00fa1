"""Mutants of the TLA+ model. TLC must reject each, which shows that the properties are not vacuous.

Each mutant replaces one line of the model, which is located by its text.
"""

from __future__ import annotations

from pathlib import Path

import tlc
from attrs import define
from equality import ACTIONS
from slices import SLICES, Slice


@define(frozen=True)
class Spoilt:
    """A mutant that replaces `old` with `new` in the module `file`.

    TLC must then report one of the `expected` properties as violated in `slice`.
    """

    name: str
    file: str
    old: str
    new: str
    slice: Slice
    finds: tuple[str, ...]


LATE = Slice("late", "late inventories", 1, 1, 1, {"create": 1, "tell": 1, "hear": 1})
BACK = SLICES["back"]

SPOILT = (
    Spoilt(
        "a delayed inventory can prove absence (INV-1)",
        "pinfold",
        "m.term = d.term /\\ m.num >= d.ordered[c])",
        "TRUE)",
        LATE,
        ("INV1",),
    ),
    Spoilt(
        "an inventory from before the verification loses the copy",
        "pinfold",
        '[] OTHER -> IF cond = "freeing" /\\ counts',
        "[] OTHER -> IF counts",
        LATE,
        ("INV1",),
    ),
    Spoilt(
        "a move reuses a FREEING copy (COPY-3)",
        "pinfold",
        '{c \\in There(n) : dir.list[c].role \\in {"REPLICA", "RETIRING"} /\\ ~dir.list[c].absent}',
        '{c \\in Copy : dir.list[c].node = n /\\ dir.list[c].role \\in {"REPLICA", "RETIRING", '
        '"FREEING"}}',
        BACK,
        ("COPY3", "Safe"),
    ),
    Spoilt(
        "data is released during a read (USE-1)",
        "pinfold",
        'node[n].has[c].ph = "freeing" /\\ node[n].has[c].touch = 0',
        'node[n].has[c].ph = "freeing"',
        SLICES["write"],
        ("USE2",),
    ),
    Spoilt(
        "an order is accepted regardless of its number (FENCE-1)",
        "pinfold",
        "(m.term = x.term /\\ m.num > x.num)",
        "m.term = x.term",
        SLICES["write"],
        ("NUMBER1",),
    ),
    Spoilt(
        "a late registration of a dead boot replaces the live one",
        "pinfold",
        "(dir.alive[n] \\/ m.over # dir.inc[n])",
        "FALSE",
        SLICES["boots"],
        ("Safe",),
    ),
    Spoilt(
        "an eviction frees a pinned copy",
        "pinfold_rows",
        '[] c \\in stay /\\ Pinned(d, c) -> [@[c] EXCEPT !.role = "RETIRING"]\n',
        "\n",
        BACK,
        ("USE3",),
    ),
    Spoilt(
        "a retiring copy is freed while pinned",
        "pinfold_rows",
        "/\\ ~d.list[c].absent /\\ ~Pinned(d, c) /\\",
        "/\\ ~d.list[c].absent /\\",
        SLICES["move"],
        ("USE3",),
    ),
    Spoilt(
        "a commit does not raise the epoch (EPOCH-1)",
        "pinfold_rows",
        'THEN Swap(d, Promoted(d, Decided(d, "LOCAL", "NONE", NoCopy), c))',
        'THEN [Swap(d, Promoted(d, Decided(d, "LOCAL", "NONE", NoCopy), c)) EXCEPT !.epoch = '
        "d.epoch]",
        SLICES["move"],
        ("EPOCH1",),
    ),
)


def refused(one: Spoilt, folder: Path) -> tuple[str, float]:
    """Run TLC on a mutant, and return the violated property ("" if none) and the seconds taken."""
    slice_ = one.slice
    settings = slice_.settings("INVARIANT Safe", ACTIONS)
    tlc.lay_out(folder, **{f"{slice_.name}__tla": slice_.module(), f"{slice_.name}__cfg": settings})
    path = folder / f"{one.file}.tla"
    text = path.read_text()
    if text.count(one.old) != 1:
        raise tlc.Failed(
            f"model mutant '{one.name}': its text occurs in {path.name} {text.count(one.old)} "
            "times, not once"
        )
    path.write_text(text.replace(one.old, one.new))
    verdict = tlc.run(folder, slice_.name)
    return verdict.violated, verdict.seconds
