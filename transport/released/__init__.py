"""What only the custom transports and the clients of earlier releases need.

- `wires`: transports with only the six methods of `LoopWire`.
- `runs` and `regions`: the batches of writes of releases 0.3 and 0.4.
"""
