"""Storage backends: metadata stores for the directory, and storage tiers for block data.

`base` defines the metadata store interface and `tier` the tier interface. Each implementation is
the only module that imports its library, so a missing extra produces one clear error. Backends
translate library exceptions into outcomes that the state machines in `pinfold.core` handle.
"""
