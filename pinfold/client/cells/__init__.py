"""One connection over several independent clusters. See `docs/operations/deployment.md`.

`CellLoop` is such a connection's `CallRunner`, and has one ordinary `Loop` per cell. It splits each
operation into steps that run in the individual cells (see `plans.py`).

A search waits at most `cell_wait_ms` (250 ms; 2 s on the command line) per 1,024 groups. Later
searches skip a cell that missed this limit until a background probe succeeds, so raise it on
overloaded hosts. `cache.cells` shows each cell's state.

A client checks its `@FILE` four times per second. If the file is invalid or lacks the home cell,
it logs a warning and keeps its list. With `route_by` set to `model` or `layer`, a lookup by bare
group ID searches all cells.
"""
