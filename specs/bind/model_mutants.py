"""Mutants of the TLA+ model. TLC must reject each, which shows that the properties are not vacuous.

Each mutant replaces one line of the model, which is located by its text.
"""

from __future__ import annotations

from pathlib import Path

import tlc
from attrs import define
from equality import ACTION_PROPERTIES
from slices import SLICES, ModelConfiguration


@define(frozen=True)
class ModelMutant:
    """A mutant that replaces `old` with `new` in the TLA+ module `file`.

    In the model configuration `slice`, TLC must then report one of the `expected` properties as
    violated.
    """

    name: str
    file: str
    old: str
    new: str
    slice: ModelConfiguration
    expected: tuple[str, ...]


LATE_INVENTORY = ModelConfiguration(
    "late", "late inventories", 1, 1, 1, {"create": 1, "tell": 1, "hear": 1}
)
MOVE_BACK = SLICES["back"]

MODEL_MUTANTS = (
    ModelMutant(
        "a delayed inventory can prove absence (INV-1)",
        "pinfold",
        "m.term = d.term /\\ m.num >= d.ordered[c])",
        "TRUE)",
        LATE_INVENTORY,
        ("INV1",),
    ),
    ModelMutant(
        "an inventory from before the verification loses the copy",
        "pinfold",
        '[] OTHER -> IF cond = "freeing" /\\ counts',
        "[] OTHER -> IF counts",
        LATE_INVENTORY,
        ("INV1",),
    ),
    ModelMutant(
        "a move reuses a FREEING copy (COPY-3)",
        "pinfold",
        '{c \\in There(n) : dir.list[c].role \\in {"REPLICA", "RETIRING"} /\\ ~dir.list[c].absent}',
        '{c \\in Copy : dir.list[c].node = n /\\ dir.list[c].role \\in {"REPLICA", "RETIRING", '
        '"FREEING"}}',
        MOVE_BACK,
        ("COPY3", "Safe"),
    ),
    ModelMutant(
        "data is released during a read (USE-1)",
        "pinfold",
        'node[n].has[c].ph = "freeing" /\\ node[n].has[c].touch = 0',
        'node[n].has[c].ph = "freeing"',
        SLICES["write"],
        ("USE2",),
    ),
    ModelMutant(
        "an order is accepted regardless of its number (FENCE-1)",
        "pinfold",
        "(m.term = x.term /\\ m.num > x.num)",
        "m.term = x.term",
        SLICES["write"],
        ("NUMBER1",),
    ),
    ModelMutant(
        "a late registration of a dead boot replaces the live one",
        "pinfold",
        "(dir.alive[n] \\/ m.over # dir.inc[n])",
        "FALSE",
        SLICES["boots"],
        ("Safe",),
    ),
    ModelMutant(
        "a new process's copy is trusted before its inventory (COPY-2)",
        "pinfold_rows",
        "~d.alive[n] \\/ d.unconfirmed[n] # 0",
        "~d.alive[n]",
        SLICES["boots"],
        ("Safe",),
    ),
    ModelMutant(
        "an eviction frees a pinned copy",
        "pinfold_rows",
        '[] c \\in stay /\\ Pinned(d, c) -> [@[c] EXCEPT !.role = "RETIRING"]\n',
        "\n",
        MOVE_BACK,
        ("USE3",),
    ),
    ModelMutant(
        "a retiring copy is freed while pinned",
        "pinfold_rows",
        "/\\ ~d.list[c].absent /\\ ~Pinned(d, c) /\\",
        "/\\ ~d.list[c].absent /\\",
        SLICES["move"],
        ("USE3",),
    ),
    ModelMutant(
        "a commit does not raise the epoch (EPOCH-1)",
        "pinfold_rows",
        'THEN Swap(d, Promoted(d, Decided(d, "LOCAL", "NONE", NoCopy), c))',
        'THEN [Swap(d, Promoted(d, Decided(d, "LOCAL", "NONE", NoCopy), c)) EXCEPT !.epoch = '
        "d.epoch]",
        SLICES["move"],
        ("EPOCH1",),
    ),
)


def check_model_mutant(mutant: ModelMutant, folder: Path) -> tuple[str, float]:
    """Run TLC on a mutant, and return the violated property ("" if none) and the seconds taken."""
    model_slice = mutant.slice
    settings = model_slice.format_tlc_config("INVARIANT Safe", ACTION_PROPERTIES)
    tlc.write_model_files(
        folder,
        **{
            f"{model_slice.name}__tla": model_slice.format_tla_module(),
            f"{model_slice.name}__cfg": settings,
        },
    )
    path = folder / f"{mutant.file}.tla"
    text = path.read_text()
    if text.count(mutant.old) != 1:
        raise tlc.TlcError(
            f"model mutant '{mutant.name}': its text occurs in {path.name} "
            f"{text.count(mutant.old)} times, not once"
        )
    path.write_text(text.replace(mutant.old, mutant.new))
    verdict = tlc.run_tlc(folder, model_slice.name)
    return verdict.violated, verdict.seconds
