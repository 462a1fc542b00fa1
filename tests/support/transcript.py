"""Replay transcripts and compare their output with the recording (see specs/scenarios.md).

A transcript is a script of commands with the recorded output below them:

  commands    one per line; `#` starts a comment
  ----
  output      up to the next blank line; written by `pytest --record`

Output notation:

Each step prints `machine: event`, then its outputs in execution order: `persist`, `send`, `work`
(storage I/O) and `reply`. Idle steps, bookkeeping records, default values, addresses, durations and
payloads are omitted. Payloads are still verified.

- `A`, `A.1`, `m(A)`: A group, its first copy, and its correct manifest hash.
- `a#3`, `a.3`, `a.3.1`: Client `a`'s third command, and that command's first and second holds.
- `e7`, `i2`, `order 1/4`: Epoch 7, incarnation 2, and order 4 of term 1.
- `A LOCAL e5 [A.1 AUTHORITATIVE at n1 pins=1]`: A record: state, epoch and copies.
- `move A.1 -> A.2`: The active move; a lost source is `none`.
- `(lost: ...)`, `(kept: ...)`: A message dropped or delayed by a filter.

Setup and client commands:

An unrecognized first word names a client, whose session opens with its first command. Its requests
arrive immediately; the resulting messages stay in flight until the script delivers them.

- `world n1=8 [store:s1=8] [grace_ms=100 ...]`: Start a cluster with these slot counts and
  `DirectoryConfig` values.
- `put A[:3] n1`: Silently store a group as client `a` (default: two blocks). `A>B` is the group B
  with the parent A.
- `show [A ...] [n1 ...]`: Print a record or a node's contents.
- `a Pin A policy=CANCEL`: Send a command or query from `core/commands.py`; a vertical bar separates
  batch items.
- `a #7 Pin A`, `a #7/5 Pin A`: Use sequence number 7, optionally with `low` 5.
- `a again 3`: Resend command 3.
- `a open [name=job] [lease_ms=1000]`: Open or resume a session.
- `a write A.1`, `a end A.1`, `a read A.1 [at n1]`: Send a request to a node.

Scheduling and faults:

- `run`: Process all messages, I/O and due timers without advancing time.
- `after 600`: Run for 600 ms.
- `rest`: Run to quiescence, and compare the directory with the nodes.
- `deliver WORD ...`, `drop WORD ...`, `repeat WORD ...`: Deliver, drop or duplicate the oldest
  message containing these words.
- `finish n1 [WORD ...]`, `fail n1 REASON [WORD ...]`: Complete or fail one storage operation.
- `tick directory`, `tick n1`: Send one `Tick`.
- `lose WORD ...`, `keep WORD ...`, `twice WORD ...`: Drop, delay or duplicate future matching
  messages.
- `free`: Remove these filters and release delayed messages.
- `cut n1 ...`, `mend n1 ...`: Partition or reconnect a node or client.
- `stall n1`, `resume n1`: Suspend or resume storage I/O.
- `damage n1`: Corrupt the node's data.
- `crash n1`, `start n1`: Crash or restart a node, or the `directory`.
- `backup`, `restore`: Back up the metadata; replace it with the last backup, if any.

Model checker counterexamples:

`explore NAME` loads a world from `specs/worlds/`, and each following line is one checked step.
`tests/scenarios/explorer/` has a counterexample for each mutant. It must pass on the real code and
fail with `pytest tests/core/test_scenarios.py --mutant NAME`.

- `deliver n1 MESSAGE`, `drop n1 MESSAGE`, `repeat n1 MESSAGE`: Deliver it (even to a dead process),
  drop it, or deliver it and keep a duplicate.
- `finish n1 WORK JOB`, `fail n1 WORK JOB`, `rot n1 WORK JOB`: Complete, fail or corrupt a storage
  operation.
- `due n1 heartbeat`, `due directory lease over n1`: Fire a timer.
- `tick directory`: Send a `Tick` with nothing newly due.
- `commit`: Complete a pending group commit.
- `crash n1`, `crash a`, `start n1`: Crash or restart a process.
- `depose directory`, `deposed directory MESSAGE`, `end deposed`: Replace the directory; deliver to
  the old one; stop it.
- `end n1`: Stop a node, gracefully or because it is fenced.
- `exit n1 a`: Notify the node that client `a` has exited.
- `a pin g #1`, `a again 1`, `a gives up read`: Advance, retry or abandon a client's operation.
- `rest`: Find a fault-free path to quiescence (LIVE-1).

Parentheses qualify a step: a crash before sending, a lost response, or `(2)` for the second of two
identical messages. The output shows changed records, marks steps that only the mutant can take, and
brackets substitutes that differ only in their numbers.

Simulator and Hypothesis failures:

Failing tests in `tests/model_based/` print scenarios in one of two forms. Both check invariants
after each line and end with `rest`.

- `simulate SEED PROFILE` starts a simulated cluster. Each line is an action from
  `pinfold/verify/simulator/actions.py` or `fault_actions.py`, such as `crash_node node=1 length=4`.
  The seed determines delays and losses.
- `model node` or `model client` starts a Hypothesis state machine. Each line is a rule, such as
  `put_copy blocks=2 tier=DRAM`. Inapplicable rules do nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import attrs

from pinfold.core import commands, events, requests
from pinfold.core.audit import audit_cluster
from pinfold.core.directory.records.holds import iter_holds
from pinfold.core.directory.state import DirectoryConfig
from pinfold.core.ids import (
    NO_COPY,
    Cause,
    CopyId,
    GroupId,
    HoldId,
    MovePolicy,
    NodeName,
    Peer,
    Reason,
    SessionId,
    Tier,
)
from pinfold.system.text_files import read_text
from pinfold.verify.checker.play import Replay
from pinfold.verify.checker.world_file import load_world
from pinfold.verify.simulator.run import ScenarioRunner
from tests.model_based.failure_transcript import ModelReplay
from tests.model_based.models import MODELS
from tests.support.node_harness import block_content, checksums_of, manifest_of
from tests.support.transcript_cluster import DIRECTORY, Packet, TranscriptCluster, find_copy_by_name

FIRST_VERBS = "world", "explore", "simulate", "model"
BLOCKS = 2
LEASE_MS = 600_000
COMMAND_TYPES = {
    name: kind
    for name, kind in vars(commands).items()
    if isinstance(kind, type) and attrs.has(kind)
}


@attrs.define
class TranscriptBlock:
    """A block of a transcript: script lines and the output recorded below them."""

    script: list[str]
    output: list[str]


def _strip_line_ends(text: str) -> str:
    """Remove the trailing spaces and carriage returns that an editor may leave."""
    return "".join(f"{line.rstrip()}\n" for line in text.splitlines())


def parse_transcript(text: str) -> list[TranscriptBlock]:
    """Split a transcript into blocks at blank lines. A block without `----` has no output."""
    blocks = []
    for paragraph in _strip_line_ends(text).strip("\n").split("\n\n"):
        lines = paragraph.strip("\n").split("\n")
        separator = lines.index("----") if "----" in lines else len(lines)
        blocks.append(TranscriptBlock(lines[:separator], lines[separator + 1 :]))
    return blocks


def format_transcript(blocks: list[TranscriptBlock]) -> str:
    pieces = [
        "\n".join([*block.script, *(["----", *block.output] if block.output else [])])
        for block in blocks
    ]
    return "\n\n".join(pieces) + "\n"


def replay_transcript(text: str) -> list[TranscriptBlock]:
    """Run a transcript from the start, and return its blocks with the actual output."""
    runner = TranscriptRunner()
    blocks = []
    for block in parse_transcript(text):
        for line in block.script:
            words = [] if line.startswith("#") else line.split()
            if words:
                runner.execute_line(words)
        blocks.append(TranscriptBlock(block.script, runner.take_output()))
    return blocks


def check_transcript(path: Path, record: bool) -> None:
    """Replay a transcript file and assert that its output matches, or rewrite it if `record`."""
    text = _strip_line_ends(read_text(path))
    actual = format_transcript(replay_transcript(text))
    if record:
        path.write_text(actual, encoding="utf-8")
    else:
        assert actual == text, (
            f"{path.name}: if the change is meant, rewrite the transcript with --record and "
            "review the diff"
        )


class TranscriptRunner:
    """An interpreter that executes a transcript one line at a time."""

    def __init__(self) -> None:
        self.world: Any = None
        self.sent: dict[str, dict[int, commands.Command]] = {}
        self.sessions: dict[str, SessionId] = {}
        self.tokens = 0

    @property
    def cluster(self) -> TranscriptCluster:
        """`self.world`, typed as a `TranscriptCluster`.

        It is valid only in transcripts whose first command is `world`.
        """
        return self.world

    def execute_line(self, words: list[str]) -> None:
        verb = VERBS.get(words[0])
        if isinstance(self.world, Replay | ScenarioRunner | ModelReplay):
            self.world.execute_line(words)
        elif self.world is None and words[0] not in FIRST_VERBS:
            raise ValueError(f"a scenario starts with one of {', '.join(FIRST_VERBS)}: {words}")
        elif verb is not None:
            verb(self, words[1:])
        else:
            self.execute_client_line(words[0], words[1:])

    def take_output(self) -> list[str]:
        """Return the output produced since the last call."""
        if self.world is None:
            return []
        lines, self.world.lines = self.world.lines, []
        return [line.rstrip() for line in lines]

    def start_cluster(self, words: list[str]) -> None:
        """Start a cluster: `world NODE=SLOTS... [store:NAME=SLOTS...] [CONFIG=VALUE...]`."""
        fields = {field.name: field for field in attrs.fields(DirectoryConfig)}
        nodes = {}
        stores = {}
        config = {}
        for word in words:
            name, _, value = word.partition("=")
            if name in fields:
                config[name] = (
                    value
                    if isinstance(fields[name].default, str)
                    else type(fields[name].default)(int(value))
                )
            elif name.startswith("store:"):
                stores[name.removeprefix("store:")] = int(value)
            else:
                nodes[name] = int(value)
        self.world = TranscriptCluster(nodes, stores, config)

    def start_model_checker(self, words: list[str]) -> None:
        """Load a model checker world from specs/worlds: `explore WORLD`.

        Each following line is one step (see `pinfold.verify.checker.play`).
        """
        self.world = Replay(load_world(words[0]))

    def start_simulator(self, words: list[str]) -> None:
        """Start a simulated cluster: `simulate SEED PROFILE`.

        Each following line is one action (see `pinfold.verify.simulator`).
        """
        self.world = ScenarioRunner(int(words[0]), words[1])

    def start_hypothesis_model(self, words: list[str]) -> None:
        """Start a Hypothesis state machine from tests/model_based: `model NAME`.

        Each following line runs one of its rules.
        """
        self.world = ModelReplay(MODELS[words[0]])

    def show_state(self, words: list[str]) -> None:
        """Print a group's record or a node's inventory: `show GROUP... | NODE...`."""
        cluster = self.cluster
        state = cluster.directory.state
        for name in words or [cluster.formatter.groups[group] for group in state.groups]:
            if name in cluster.nodes:
                entries = cluster.nodes[name].node.inventory()
                listed = ", ".join(
                    f"{cluster.formatter.format_copy_id(entry.copy)} {entry.condition.name}"
                    for entry in entries
                )
                cluster.print_lines(f"{name} has [{listed}]")
                continue
            group = state.groups.get(self.resolve_group(name))
            if group is None:
                cluster.print_lines(f"{name} has no record")
            else:
                live = [
                    hold for hold in iter_holds(state) if hold.group == group.id and not hold.lost
                ]
                pins = {
                    copy.id: sum(hold.copy == copy.id for hold in live)
                    for copy in state.copies[group.id]
                }
                refs = sum(hold.copy == NO_COPY for hold in live)
                line = cluster.formatter.format_group(group, state.copies[group.id], pins)
                cluster.print_lines(line + (f" refs={refs}" if refs else ""))

    def put_group(self, words: list[str]) -> None:
        """Store and unpin a group as client `a`, without output: `put GROUP[:BLOCKS] NODE`."""
        cluster = self.cluster
        cluster.quiet = True
        self.execute_client_line("a", ["Create", *words])
        copy = cluster.directory.state.copies[
            self.resolve_group(words[0].rpartition(">")[2].partition(":")[0])
        ][-1]
        cluster.settle()
        name = cluster.formatter.format_copy_id(copy.id)
        self.execute_client_line("a", ["write", name])
        cluster.settle()
        self.execute_client_line("a", ["end", name])
        cluster.settle()
        self.execute_client_line("a", ["Unpin", f"a.{max(self.sent['a'])}"])
        cluster.settle()
        cluster.quiet = False

    def run_to_quiescence_and_check_consistency(self, words: list[str]) -> None:
        """Run to quiescence, and print any mismatch between the directory and the nodes: `rest`."""
        cluster = self.cluster
        cluster.settle()
        nodes = {
            NodeName(name): node.node.inventory()
            for name, node in cluster.nodes.items()
            if not node.crashed
        }
        found = audit_cluster(cluster.directory.state, nodes, cluster.config)
        cluster.print_lines(
            *(cluster.formatter.replace_ids(f"{finding.kind}: {finding.what}") for finding in found)
        )
        if not found:
            cluster.print_lines("at rest")

    def find_packet(self, words: list[str]) -> Packet:
        """Return the oldest message in flight whose text contains all of `words`."""
        for packet in self.cluster.wire:
            if all(word in packet.text.split() for word in words):
                assert isinstance(packet, Packet)
                return packet
        raise AssertionError(
            f"no message in flight contains {words}: "
            f"{[packet.text for packet in self.cluster.wire]}"
        )

    def drop_packet(self, words: list[str]) -> None:
        self.cluster.wire.remove(self.find_packet(words))

    def add_message_filter(self, verb: str, words: list[str]) -> None:
        self.cluster.filters.append((verb, tuple(words)))

    def clear_filters(self, words: list[str]) -> None:
        """Remove all message filters, and put delayed messages back in flight: `free`."""
        self.cluster.filters.clear()
        self.cluster.wire += self.cluster.delayed
        self.cluster.delayed = []

    def find_pending_storage_operation(self, name: str, words: list[str]) -> Any:
        """Return a node's oldest pending storage operation whose text contains all of `words`."""
        for operation in self.cluster.nodes[name].operations.values():
            if all(
                word in self.cluster.formatter.format_message(operation).split() for word in words
            ):
                return operation
        raise AssertionError(f"{name} has no such work: {words}")

    def fail_pending_storage_operation(self, words: list[str]) -> None:
        """Fail one pending storage operation: `fail NODE REASON [WORDS]`."""
        operation = self.find_pending_storage_operation(words[0], words[2:])
        instance = getattr(operation, "target", None) or getattr(operation, "instance", None)
        copy = instance.copy if instance is not None else NO_COPY
        self.cluster.complete_operation(
            words[0], operation, events.WorkFailed(operation.job, copy, Reason[words[1]])
        )

    def corrupt_node(self, words: list[str]) -> None:
        """Corrupt all blocks that a node stores: `damage NODE`."""
        for key in list(self.cluster.blocks):
            if key[0] == words[0]:
                self.cluster.blocks[key] = b"rotten"

    def crash_processes(self, words: list[str]) -> None:
        for name in words:
            if name == "directory":
                self.cluster.crash_directory()
            else:
                self.cluster.crash_node(name)

    def start_processes(self, words: list[str]) -> None:
        for name in words:
            if name == "directory":
                self.cluster.start_directory()
            else:
                self.cluster.boot_node(name)

    def execute_client_line(self, name: str, words: list[str]) -> None:
        """Execute a line that starts with a client's name.

        CLIENT [#NUMBER[/LOW]] KIND [VALUE...] [FIELD=VALUE...]
        CLIENT again NUMBER
        CLIENT write|end|read COPY [at NODE]
        """
        if words[0] == "open":
            self.open_session(name, words[1:])
            return
        if name not in self.sessions:
            quiet, self.cluster.quiet = self.cluster.quiet, True
            self.open_session(name, [])
            self.cluster.quiet = quiet
        if words[0] in ("write", "end", "read"):
            self.send_to_node(name, words)
            return
        if words[0] == "again":
            self.send_to_directory(name, self.sent[name][int(words[1])])
            return
        number = low = max(self.sent[name], default=0) + 1
        if words[0].startswith("#"):
            sequence, _, unanswered = words[0][1:].partition("/")
            number = int(sequence)
            words = words[1:]
            low = int(unanswered or sequence)
        body = self.parse_command(*words, client_name=name)
        if isinstance(body, commands.Body | commands.Batch):
            body = commands.Command(Peer(f"client/{name}"), self.sessions[name], number, low, body)
            self.sent[name].setdefault(number, body)
        self.send_to_directory(name, body)

    def open_session(self, name: str, words: list[str]) -> None:
        """Open a client's session: `CLIENT open [name=NAME] [lease_ms=N]`."""
        options = dict(word.split("=") for word in words)
        event = commands.OpenSession(
            Peer(f"client/{name}"),
            f"{name}-{self.tokens}",
            options.get("name", ""),
            int(options.get("lease_ms", LEASE_MS)),
        )
        self.tokens += 1
        before = len(self.cluster.inbox)
        self.send_to_directory(name, event)
        if len(self.cluster.inbox) > before:
            answer = self.cluster.inbox[-1].answer
            self.sessions[name] = answer.session
            self.sent.setdefault(name, {})

    def send_to_directory(self, name: str, event: Any) -> None:
        packet = self.cluster.send_message(f"client/{name}", DIRECTORY, event)
        if packet is not None:
            self.cluster.deliver(packet)

    def send_to_node(self, name: str, words: list[str]) -> None:
        copy = self.resolve_copy(words[1])
        group, _, _ = words[1].rpartition(".")
        node = words[3] if words[2:3] == ["at"] else self.find_node_with_copy(copy)
        count = self.cluster.formatter.blocks[group]
        client = Peer(f"client/{name}")
        token = f"{name}-{self.tokens}"
        self.tokens += 1
        blocks = tuple(range(count))
        if words[0] == "write":
            data = tuple(block_content(group, block) for block in blocks)
            event: Any = requests.Write(
                client, token, copy, blocks, checksums_of(group, count), data
            )
        elif words[0] == "end":
            event = requests.EndWrite(client, token, copy, manifest_of(group, count))
        else:
            event = requests.Read(client, token, copy, blocks)
        packet = self.cluster.send_message(client, f"node/{node}", event)
        if packet is not None:
            self.cluster.deliver(packet)

    def find_node_with_copy(self, copy: CopyId) -> str:
        for name, node in self.cluster.nodes.items():
            if copy in node.node.state.copies:
                return str(name)
        raise AssertionError(f"no node has {copy}; add `at NODE`")

    def parse_command(self, kind: str, *words: str, client_name: str = "") -> Any:
        """Parse a command or query. Positional values follow the order of the class's fields."""
        cls = COMMAND_TYPES[kind]
        fields = [
            field.name
            for field in attrs.fields(cls)
            if field.name not in ("client", "token", "session")
        ]
        values: dict[str, Any] = {}
        if "token" in {field.name for field in attrs.fields(cls)}:
            self.tokens += 1
            values = {
                "client": Peer(f"client/{client_name}"),
                "token": f"{client_name}-{self.tokens}",
            }
        if any(field.name == "session" for field in attrs.fields(cls)):
            values["session"] = self.sessions[client_name]
        if kind == "Explain":
            return cls(body=self.parse_command(*words, client_name=client_name), **values)
        if kind == "Batch":
            items = " ".join(words).split("|")
            return cls(
                tuple(self.parse_command(*item.split(), client_name=client_name) for item in items)
            )
        for position, word in enumerate(words):
            field, is_named, value = word.partition("=")
            field, value = (field, value) if is_named else (fields[position], word)
            values[field] = self.parse_value(field, value)
        return cls(**values)

    def parse_value(self, field: str, text: str) -> Any:
        if field == "spec":
            parent, _, child = text.rpartition(">")
            name, _, blocks = child.partition(":")
            spec = self.cluster.formatter.register_group(name, int(blocks or BLOCKS))
            return attrs.evolve(spec, parent=self.resolve_group(parent)) if parent else spec
        if field in ("group", "after"):
            return self.resolve_group(text)
        if field == "groups":
            return tuple(self.resolve_group(name) for name in text.split(","))
        if field in ("copy", "move"):
            return self.resolve_copy(text)
        if field == "hold":
            name, number, *ordinal = text.split(".")
            return HoldId(self.sessions[name], int(number), int(ordinal[0]) if ordinal else 0)
        enums = {"policy": MovePolicy, "tier": Tier, "cause": Cause}
        if field in enums:
            return enums[field][text]
        if text in ("true", "false"):
            return text == "true"
        return int(text) if text.lstrip("-").isdigit() else text

    def resolve_group(self, name: str) -> GroupId:
        for group, group_name in self.cluster.formatter.groups.items():
            if group_name == name:
                assert isinstance(group, bytes)
                return group
        return self.cluster.formatter.register_group(name, BLOCKS).group

    def resolve_copy(self, text: str) -> CopyId:
        return find_copy_by_name(self.cluster.formatter, text)


VERBS: dict[str, Callable[[TranscriptRunner, list[str]], None]] = {
    "world": TranscriptRunner.start_cluster,
    "explore": TranscriptRunner.start_model_checker,
    "simulate": TranscriptRunner.start_simulator,
    "model": TranscriptRunner.start_hypothesis_model,
    "show": TranscriptRunner.show_state,
    "put": TranscriptRunner.put_group,
    "rest": TranscriptRunner.run_to_quiescence_and_check_consistency,
    "run": lambda runner, words: runner.cluster.settle(),
    "after": lambda runner, words: runner.cluster.advance(int(words[0])),
    "tick": lambda runner, words: runner.cluster.tick(
        DIRECTORY if words[0] == "directory" else f"node/{words[0]}"
    ),
    "deliver": lambda runner, words: runner.cluster.deliver(runner.find_packet(words)),
    "drop": TranscriptRunner.drop_packet,
    "repeat": lambda runner, words: runner.cluster.wire.append(runner.find_packet(words)),
    "keep": lambda runner, words: runner.add_message_filter("keep", words),
    "lose": lambda runner, words: runner.add_message_filter("lose", words),
    "twice": lambda runner, words: runner.add_message_filter("twice", words),
    "free": TranscriptRunner.clear_filters,
    "cut": lambda runner, words: runner.cluster.partitioned.update(words),
    "mend": lambda runner, words: runner.cluster.partitioned.difference_update(words),
    "stall": lambda runner, words: setattr(runner.cluster.nodes[words[0]], "stalled", True),
    "resume": lambda runner, words: setattr(runner.cluster.nodes[words[0]], "stalled", False),
    "finish": lambda runner, words: runner.cluster.complete_operation(
        words[0], runner.find_pending_storage_operation(words[0], words[1:])
    ),
    "fail": TranscriptRunner.fail_pending_storage_operation,
    "damage": TranscriptRunner.corrupt_node,
    "crash": TranscriptRunner.crash_processes,
    "start": TranscriptRunner.start_processes,
    "backup": lambda runner, words: runner.cluster.back_up(),
    "restore": lambda runner, words: runner.cluster.restore(),
}
"""The handler of each transcript verb. Any other first word is a client's name."""
