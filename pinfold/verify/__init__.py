"""Verification tools: model checking, deterministic simulation and fault injection.

explorer    model checker for bounded configurations of the production state machines
simulator   seeded simulation of whole clusters on virtual time, with fault injection
history     recording and linearizability checking of client histories
faults      mutants (deliberate bugs) that the checks must detect
look        a model checker state as JSON, for the playground and exports
lessons     the bugs that the course (`docs/learn/`) introduces; `shelf` is its toy state machine
coverage    the transitions, checks, refusals and events that a run exercised
"""
