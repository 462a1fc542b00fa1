"""Verification tools: model checking, deterministic simulation and fault injection.

- `checker`: model checker for bounded configurations of the production state machines
- `machines`, `machine_*`: model checker for a user's own state machine
- `input_files`: reading the files that users give to these tools
- `simulator`: seeded simulation of whole clusters on virtual time, with fault injection
- `history`: recording and linearizability checking of client histories
- `mutants`: deliberate bugs that the checks must detect
- `course`: the bugs that the course (`docs/learn/`) introduces, and its toy state machine
- `coverage`: the transitions, preconditions, refusals and events that a run exercised
- `statements`: the statements that a run executed
- `workers`: a process pool whose workers exit with their parent
"""
