"""The reference model of a cluster, shared by the model checker, the simulator and Hypothesis.

It is fed only with what callers and operators did and were told, and imports nothing from the
directory. So a wrong record cannot excuse itself. Each rule is a function whose docstring starts
with its ID in specs/invariants.md.

What the model knows:

- `view.py`: what an operator can see, and what a location really stores.
- `state.py`: per key, which contents may be read, what must stay, the copies owed and the purges.
- `holds.py`: sessions, pins and refs.
- `capacity.py`: whether a location or a tenant has space.
- `model.py`: how responses, ticks, restarts and restores advance the model.

Rules for a call, which `calls.py` applies:

- `context.py` and `runs.py`: the caller, and the group on which the call acts.
- `admission.py`: sequence numbers.
- `refusals.py`: which calls must succeed, and which refusals the others may get. It uses
  `causes.py`, `put_refusals.py`, `transfer_refusals.py` and `hold_refusals.py`.
- `responses.py` and `hold_responses.py`: what a success must say.

Rules for the change between two views, which `Reference.compare` applies:

- `hold_changes.py`: the end of sessions and holds.
- `group_changes.py`: new contents and copies.
- `removals.py`: evictions, losses and dropped copies.
- `status.py`: drains, purges, limits and missing copies.

`data.py` has the rules for reads, deletions and stored bytes.
"""

from pinfold.verify.reference.admission import check_admission
from pinfold.verify.reference.calls import check_call, check_explanation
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
