"""Fault injection on real processes, without root. See docs/chaos.md.

`cluster` is the controller. It publishes the active faults (`rules`). Each Python process runs an
`agent`, which applies them to its own connections (`relay`) and file operations (`storage`).
`children` passes the agent on, and `bypass` detects the clients that lack it. `reach` detects the
disk faults that miss their target, and `report` explains a failed test.
"""
