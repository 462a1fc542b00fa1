"""Moves the blocks of large reads and writes in threads, while the event loops decide.

`transport/streams.py` has the format.

- The side that opens a stream: `client` forms jobs from a client's requests, and `fetches` from a
  node's. `transfers` defines a job, `jobs` runs one on a socket, and `pool` handles failures.
- The side that serves it: `node` passes requests to the loop, `threads` serves one stream, and
  `slots` guards the memory into which a stream writes.
"""
