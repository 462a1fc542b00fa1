"""Moves the blocks of large reads and writes in threads, while the event loops decide.

`transport/streams.py` has the format.

This package has what all who open a stream share: `transfers` defines a job, `jobs` runs one on a
socket, and `pool` handles failures. Each role has its own part:

- `client/streams.py` forms jobs from a client's requests, and `node/fetches.py` from a node's.
- `node/streams.py` passes the requests of a served stream to the loop, `node/stream_threads.py`
  serves one stream, and `node/stream_slots.py` guards the memory into which a stream writes.
"""
