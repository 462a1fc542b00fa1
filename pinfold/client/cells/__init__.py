"""One connection over several independent clusters. See `docs/operations/cells.md`.

`CellLoop` replaces a connection's `Loop`, and has one ordinary `Loop` per cell. It splits each
operation into steps that run in the individual cells (see `plans.py`).
"""
