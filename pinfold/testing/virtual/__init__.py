"""Runs an application's asyncio code against real endpoints, on virtual time.

- `cluster` has the public class, and `network` steps the endpoints and carries their messages.
- `loop` is the event loop, whose clock is the network's.
  `jobs` stands in for its threads, and `clocks` for the `time` module.
- `draws` makes the seed's choices. `leaks` is the audit, and `repeats` compares two runs.
- `guards` stops the code that virtual time cannot run: blocking calls and threads.
"""
