"""Moves the blocks of large reads and writes in threads, while the event loops decide.

`transport/streams.py` has the format.

- At a client, `client` forms jobs from the state machine's requests, and `jobs` runs one.
- At a node, `node` passes requests to the loop, `threads` serves one stream, and `slots` guards
  the memory into which a stream writes.
"""
