"""The server processes of a cluster.

`directory` and `node` run the state machines with real storage and transports. `serving` has their
shared clock, signal handling, readiness reporting and shutdown. `cluster` starts a local cluster,
and `probe` sends a single query.
"""
