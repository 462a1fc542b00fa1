"""Runs an application's asyncio code against real endpoints, on virtual time.

- `cluster` has the public class, and `network` steps the endpoints and carries their messages.
- `loop` is the event loop, whose clock is the network's.
- `guards` stops the code that virtual time cannot run: blocking calls and threads.
"""
