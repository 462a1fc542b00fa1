"""A lease lock, and the storage that it protects (`docs/learn/8_lock.md`)."""

from functools import partial

from transitions import Machine


class Lock:
    state: str  # set by `Machine`

    def __init__(self) -> None:
        self.issued = 0  # the number of the latest lease
        self.tokens: dict[str, int] = {}  # the lease that each client believes it holds
        self.written: list[int] = []  # the lease of each write that the storage accepted

    def grant(self, client: str) -> None:
        self.issued += 1
        self.tokens[client] = self.issued

    def can_write(self, client: str) -> bool:
        return client in self.tokens and self.tokens[client] >= max(self.written, default=0)

    def write(self, client: str) -> None:
        self.written.append(self.tokens.pop(client))


lock = Lock()
machine = Machine(lock, states=["free", "held"], initial="free")
machine.add_transition("the lease expires", "held", "free")
for client in "ab":
    grant, can_write, write = (partial(f, client) for f in (lock.grant, lock.can_write, lock.write))
    machine.add_transition(
        f"{client} acquires", "free", "held", conditions=lambda: lock.issued < 3, after=grant
    )
    machine.add_transition(f"{client} writes", "*", None, conditions=can_write, after=write)


def no_stale_write(lock: Lock) -> bool:
    return lock.written == sorted(lock.written)


def current_holder_can_write(lock: Lock) -> bool:
    holders = [client for client, token in lock.tokens.items() if token == lock.issued]
    return lock.state != "held" or all(map(lock.can_write, holders))


invariants = [no_stale_write, current_holder_can_write]
