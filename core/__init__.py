"""The protocol, as three deterministic, I/O-free state machines: `directory`, `node` and `client`.

Each is driven by `step(event, now) -> Ready`. Time, IDs and randomness are inputs, and nothing here
opens a file, socket or thread. `driver` executes a `Ready` on injected ports. The package imports
only attrs and part of the standard library.

`ids` defines identifiers and enums. `commands`, `requests`, `orders`, `reports` and `answers`
define the messages, `events` the inputs, `effects` the outputs and `errors` the refusals.
`directory.records.table` is the transition table of a group, and `invariants` lists the properties
that must hold.
"""
