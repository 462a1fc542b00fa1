"""The directory state machine: a cluster's metadata, including ownership, holds and migrations.

`machine` dispatches each event, `timers` acts on deadlines, and `invariants` checks the result.
Each of the following imports only those after it:

- `recovery`: reconciles the records with what nodes and shared stores hold.
- `handlers`: commands and queries of clients, and registration of nodes.
- `policy`: decides what to evict, place, replicate and prefetch. Safety does not depend on it.
- `records`: the transition table, and every change to a group's record.
- `context` and `state`: the outputs of one step, and the directory's data.
"""

from pinfold.core.directory.machine import Directory, apply_batch, apply_command

__all__ = ["Directory", "apply_batch", "apply_command"]
