"""The reference model of a cluster, shared by the model checker, the simulator and Hypothesis.

It is fed only with what callers and operators did and were told, and imports nothing from the
directory. So a wrong record cannot excuse itself (specs/invariants.md).

- `view.py`: what an operator can see, and what a location really stores.
- `holds.py`: sessions, pins and refs.
- `model.py`: per key, which contents may be read, what must stay, the copies owed and the purges.
- `runs.py`: the group on which a call about a chunk acts.
- `calls.py`: which calls must succeed, and which refusals the others may get.
"""

from pinfold.verify.reference.calls import check_admission, check_call, check_explanation
from pinfold.verify.reference.model import Reference
from pinfold.verify.reference.view import Stored, View, require

__all__ = [
    "Reference",
    "Stored",
    "View",
    "check_admission",
    "check_call",
    "check_explanation",
    "require",
]
