"""A two-phase commit over a network that loses a message (`docs/learn/9_liveness.md`)."""

from collections.abc import Iterator

State = dict[str, str]

WORKERS = ("a", "b")
initial = {"decision": "none", "a": "working", "b": "working", "lost": "none"}
initial |= {"link a": "empty", "link b": "empty"}  # what is in flight, or "counted"


def can_vote(status: str) -> bool:
    return status in ("working", "prepared")


def successors(state: State) -> Iterator[tuple[str, State]]:
    if state["decision"] != "none":
        for worker in WORKERS:
            yield f"{worker} learns the decision", state | {worker: state["decision"]}
        return
    yield "the coordinator gives up", state | {"decision": "aborted"}
    if all(state[f"link {worker}"] == "counted" for worker in WORKERS):
        yield "the coordinator commits", state | {"decision": "committed"}
    for worker in WORKERS:
        link = f"link {worker}"
        if state[link] == "empty":
            yield f"the coordinator asks {worker}", state | {link: "request"}
        elif state[link] == "request" and can_vote(state[worker]):
            yield f"{worker} votes yes", state | {worker: "prepared", link: "vote"}
        elif state[link] == "request":
            yield f"{worker} ignores the request", state | {link: "empty"}
        elif state[link] == "vote":
            yield f"{worker}'s vote arrives", state | {link: "counted"}
            if state["lost"] == "none":
                yield f"{worker}'s vote is lost", state | {link: "empty", "lost": worker}


def workers_agree(state: State) -> bool:
    return {state["a"], state["b"]} != {"committed", "aborted"}


def all_committed(state: State) -> bool:
    return state["a"] == state["b"] == "committed"


def all_decided(state: State) -> bool:
    return {state["a"], state["b"]} <= {"committed", "aborted"}


def is_fair(label: str) -> bool:
    return not label.endswith(("gives up", "is lost"))


invariants = [workers_agree]
check_options = {"sometimes": [all_committed], "eventually": [all_decided], "fair": is_fair}
