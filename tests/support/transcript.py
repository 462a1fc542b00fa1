"""Replay transcripts and compare their output with the recording (see specs/scenarios.md).

A transcript is a script of commands with the recorded output below them:

  commands    one per line; `#` starts a comment
  ----
  output      up to the next blank line; written by `pytest --record`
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
from pinfold.verify.checker.play import Replay
from pinfold.verify.checker.world_file import load_world
from pinfold.verify.simulator.run import ScenarioRunner
from tests.model_based.failure_transcript import ModelPlay
from tests.model_based.models import MODELS
from tests.support.node_harness import checksums_of, content, manifest_of
from tests.support.transcript_cluster import DIRECTORY, Letter, StoryWorld, named_copy

BLOCKS = 2
LEASE_MS = 600_000
KINDS = {
    name: kind
    for name, kind in vars(commands).items()
    if isinstance(kind, type) and attrs.has(kind)
}


@attrs.define
class Block:
    """A block of a transcript: script lines and the output recorded below them."""

    script: list[str]
    output: list[str]


def parse(text: str) -> list[Block]:
    """Split a transcript into blocks at blank lines. A block without `----` has no output."""
    blocks = []
    for piece in text.strip("\n").split("\n\n"):
        lines = piece.strip("\n").split("\n")
        cut = lines.index("----") if "----" in lines else len(lines)
        blocks.append(Block(lines[:cut], lines[cut + 1 :]))
    return blocks


def unparse(blocks: list[Block]) -> str:
    pieces = [
        "\n".join([*block.script, *(["----", *block.output] if block.output else [])])
        for block in blocks
    ]
    return "\n\n".join(pieces) + "\n"


def replay(text: str) -> list[Block]:
    """Run a transcript from the start, and return its blocks with the actual output."""
    story = Story()
    done = []
    for block in parse(text):
        for line in block.script:
            words = [] if line.startswith("#") else line.split()
            if words:
                story.do(words)
        done.append(Block(block.script, story.take()))
    return done


def compare(path: Path, record: bool) -> None:
    """Replay a transcript file and assert that its output matches, or rewrite it if `record`."""
    text = path.read_text(encoding="utf-8")
    now = unparse(replay(text))
    if record:
        path.write_text(now, encoding="utf-8")
    else:
        assert now == text, (
            f"{path.name}: if the change is meant, rewrite the transcript with --record and "
            "review the diff"
        )


class Story:
    """An interpreter that executes a transcript one line at a time."""

    def __init__(self) -> None:
        self.world: Any = None
        self.sent: dict[str, dict[int, commands.Command]] = {}
        self.sessions: dict[str, SessionId] = {}
        self.tokens = 0

    @property
    def cluster(self) -> StoryWorld:
        """`world` with its precise type, for transcripts that start with the verb `world`."""
        return self.world

    def do(self, words: list[str]) -> None:
        verb = VERBS.get(words[0])
        if isinstance(self.world, Replay | ScenarioRunner | ModelPlay):
            self.world.execute_line(words)
        elif verb is not None:
            verb(self, words[1:])
        else:
            self.caller(words[0], words[1:])

    def take(self) -> list[str]:
        """Return the output produced since the last call."""
        if self.world is None:
            return []
        lines, self.world.lines = self.world.lines, []
        return [line.rstrip() for line in lines]

    def begin(self, words: list[str]) -> None:
        """Start a cluster: `world NODE=SLOTS... [store:NAME=SLOTS...] [CONFIG=VALUE...]`."""
        fields = {field.name: field for field in attrs.fields(DirectoryConfig)}
        nodes, stores, config = {}, {}, {}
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
        self.world = StoryWorld(nodes, stores, config)

    def explore(self, words: list[str]) -> None:
        """Load a model checker world from specs/worlds: `explore WORLD`.

        Each following line is one step (see `pinfold.verify.checker.play`).
        """
        self.world = Replay(load_world(words[0]))

    def simulate(self, words: list[str]) -> None:
        """Start a simulated cluster: `simulate SEED PROFILE`.

        Each following line is one action (see `pinfold.verify.simulator`).
        """
        self.world = ScenarioRunner(int(words[0]), words[1])

    def model(self, words: list[str]) -> None:
        """Start a state machine from tests/model_based: `model NAME`. Each later line is a rule."""
        self.world = ModelPlay(MODELS[words[0]])

    def show(self, words: list[str]) -> None:
        """Print a group's record or a node's inventory: `show GROUP... | NODE...`."""
        cluster = self.cluster
        state = cluster.directory.state
        for word in words or [cluster.names.groups[group] for group in state.groups]:
            if word in cluster.nodes:
                entries = cluster.nodes[word].node.inventory()
                listed = ", ".join(
                    f"{cluster.names.copy(entry.copy)} {entry.condition.name}" for entry in entries
                )
                cluster.say(f"{word} has [{listed}]")
                continue
            group = state.groups.get(self.group(word))
            if group is None:
                cluster.say(f"{word} has no record")
            else:
                live = [
                    hold for hold in iter_holds(state) if hold.group == group.id and not hold.lost
                ]
                pins = {
                    copy.id: sum(hold.copy == copy.id for hold in live)
                    for copy in state.copies[group.id]
                }
                refs = sum(hold.copy == NO_COPY for hold in live)
                line = cluster.names.group(group, state.copies[group.id], pins)
                cluster.say(line + (f" refs={refs}" if refs else ""))

    def put(self, words: list[str]) -> None:
        """Store and unpin a group as client `a`, without output: `put GROUP[:BLOCKS] NODE`."""
        cluster = self.cluster
        cluster.quiet = True
        self.caller("a", ["Create", *words])
        copy = cluster.directory.state.copies[self.group(words[0])][-1]
        cluster.settle()
        name = cluster.names.copy(copy.id)
        self.caller("a", ["write", name])
        cluster.settle()
        self.caller("a", ["end", name])
        cluster.settle()
        self.caller("a", ["Unpin", f"a.{max(self.sent['a'])}"])
        cluster.settle()
        cluster.quiet = False

    def rest(self, words: list[str]) -> None:
        """Run to quiescence, and print any mismatch between the directory and the nodes: `rest`."""
        cluster = self.cluster
        cluster.settle()
        nodes = {
            NodeName(name): node.node.inventory()
            for name, node in cluster.nodes.items()
            if not node.crashed
        }
        found = audit_cluster(cluster.directory.state, nodes, cluster.config)
        cluster.say(*(cluster.names.named(f"{finding.kind}: {finding.what}") for finding in found))
        if not found:
            cluster.say("at rest")

    def letter(self, words: list[str]) -> Letter:
        """Return the oldest message in flight whose text contains all of `words`."""
        for letter in self.cluster.wire:
            if all(word in letter.text.split() for word in words):
                assert isinstance(letter, Letter)
                return letter
        raise AssertionError(
            f"no message in flight contains {words}: "
            f"{[letter.text for letter in self.cluster.wire]}"
        )

    def drop(self, words: list[str]) -> None:
        self.cluster.wire.remove(self.letter(words))

    def filter(self, verb: str, words: list[str]) -> None:
        self.cluster.filters.append((verb, tuple(words)))

    def free(self, words: list[str]) -> None:
        """Remove all message filters, and put delayed messages back in flight: `free`."""
        self.cluster.filters.clear()
        self.cluster.wire += self.cluster.kept
        self.cluster.kept = []

    def work(self, name: str, words: list[str]) -> Any:
        """Return a node's oldest pending storage operation whose text contains all of `words`."""
        for work in self.cluster.nodes[name].works.values():
            if all(word in self.cluster.names.message(work).split() for word in words):
                return work
        raise AssertionError(f"{name} has no such work: {words}")

    def fail(self, words: list[str]) -> None:
        """Fail one pending storage operation: `fail NODE REASON [WORDS]`."""
        work = self.work(words[0], words[2:])
        instance = getattr(work, "target", None) or getattr(work, "instance", None)
        copy = instance.copy if instance is not None else NO_COPY
        self.cluster.finish(words[0], work, events.WorkFailed(work.job, copy, Reason[words[1]]))

    def damage(self, words: list[str]) -> None:
        """Corrupt all blocks that a node stores: `damage NODE`."""
        for key in list(self.cluster.shared):
            if key[0] == words[0]:
                self.cluster.shared[key] = b"rotten"

    def crash(self, words: list[str]) -> None:
        for word in words:
            if word == "directory":
                self.cluster.crash_directory()
            else:
                self.cluster.crash(word)

    def start(self, words: list[str]) -> None:
        for word in words:
            if word == "directory":
                self.cluster.start_directory()
            else:
                self.cluster.boot(word)

    def caller(self, name: str, words: list[str]) -> None:
        """Execute a line that starts with a client's name.

        CLIENT [#NUMBER[/LOW]] KIND [VALUE...] [FIELD=VALUE...]
        CLIENT again NUMBER
        CLIENT write|end|read COPY [at NODE]
        """
        if words[0] == "open":
            self.open(name, words[1:])
            return
        if name not in self.sessions:
            quiet, self.cluster.quiet = self.cluster.quiet, True
            self.open(name, [])
            self.cluster.quiet = quiet
        if words[0] in ("write", "end", "read"):
            self.to_node(name, words)
            return
        if words[0] == "again":
            self.say_to_directory(name, self.sent[name][int(words[1])])
            return
        number = low = max(self.sent[name], default=0) + 1
        if words[0].startswith("#"):
            given, _, unanswered = words[0][1:].partition("/")
            number, words = int(given), words[1:]
            low = int(unanswered or given)
        body = self.build(*words, caller=name)
        if isinstance(body, commands.Body | commands.Batch):
            body = commands.Command(Peer(f"client/{name}"), self.sessions[name], number, low, body)
            self.sent[name].setdefault(number, body)
        self.say_to_directory(name, body)

    def open(self, name: str, words: list[str]) -> None:
        """Open a client's session: `CLIENT open [name=NAME] [lease_ms=N]`."""
        given = dict(word.split("=") for word in words)
        event = commands.OpenSession(
            Peer(f"client/{name}"),
            f"{name}-{self.tokens}",
            given.get("name", ""),
            int(given.get("lease_ms", LEASE_MS)),
        )
        self.tokens += 1
        before = len(self.cluster.inbox)
        self.say_to_directory(name, event)
        if len(self.cluster.inbox) > before:
            answer = self.cluster.inbox[-1].answer
            self.sessions[name] = answer.session
            self.sent.setdefault(name, {})

    def say_to_directory(self, name: str, event: Any) -> None:
        letter = self.cluster.put(f"client/{name}", DIRECTORY, event)
        if letter is not None:
            self.cluster.deliver(letter)

    def to_node(self, name: str, words: list[str]) -> None:
        copy = self.copy(words[1])
        group, _, _ = words[1].rpartition(".")
        node = words[3] if words[2:3] == ["at"] else self.place(copy)
        count = self.cluster.names.blocks[group]
        client, token = Peer(f"client/{name}"), f"{name}-{self.tokens}"
        self.tokens += 1
        blocks = tuple(range(count))
        if words[0] == "write":
            data = tuple(content(group, block) for block in blocks)
            event: Any = requests.Write(
                client, token, copy, blocks, checksums_of(group, count), data
            )
        elif words[0] == "end":
            event = requests.EndWrite(client, token, copy, manifest_of(group, count))
        else:
            event = requests.Read(client, token, copy, blocks)
        letter = self.cluster.put(client, f"node/{node}", event)
        if letter is not None:
            self.cluster.deliver(letter)

    def place(self, copy: CopyId) -> str:
        for name, node in self.cluster.nodes.items():
            if copy in node.node.state.copies:
                return str(name)
        raise AssertionError(f"no node has {copy}; add `at NODE`")

    def build(self, kind: str, *words: str, caller: str = "") -> Any:
        """Parse a command or query. Positional values follow the order of the class's fields."""
        cls = KINDS[kind]
        fields = [
            field.name
            for field in attrs.fields(cls)
            if field.name not in ("client", "token", "session")
        ]
        given: dict[str, Any] = {}
        if "token" in {field.name for field in attrs.fields(cls)}:
            self.tokens += 1
            given = {"client": Peer(f"client/{caller}"), "token": f"{caller}-{self.tokens}"}
        if any(field.name == "session" for field in attrs.fields(cls)):
            given["session"] = self.sessions[caller]
        if kind == "Explain":
            return cls(body=self.build(*words, caller=caller), **given)
        if kind == "Batch":
            items = " ".join(words).split("|")
            return cls(tuple(self.build(*item.split(), caller=caller) for item in items))
        for position, word in enumerate(words):
            field, is_named, value = word.partition("=")
            field, value = (field, value) if is_named else (fields[position], word)
            given[field] = self.value(field, value)
        return cls(**given)

    def value(self, field: str, text: str) -> Any:
        if field == "spec":
            name, _, blocks = text.partition(":")
            return self.cluster.names.learn_group(name, int(blocks or BLOCKS))
        if field in ("group", "after"):
            return self.group(text)
        if field == "groups":
            return tuple(self.group(name) for name in text.split(","))
        if field in ("copy", "move"):
            return self.copy(text)
        if field == "hold":
            name, number, *ordinal = text.split(".")
            return HoldId(self.sessions[name], int(number), int(ordinal[0]) if ordinal else 0)
        enums = {"policy": MovePolicy, "tier": Tier, "cause": Cause}
        if field in enums:
            return enums[field][text]
        if text in ("true", "false"):
            return text == "true"
        return int(text) if text.lstrip("-").isdigit() else text

    def group(self, name: str) -> GroupId:
        for group, known in self.cluster.names.groups.items():
            if known == name:
                assert isinstance(group, bytes)
                return group
        return self.cluster.names.learn_group(name, BLOCKS).group

    def copy(self, text: str) -> CopyId:
        return named_copy(self.cluster.names, text)


VERBS: dict[str, Callable[[Story, list[str]], None]] = {
    "world": Story.begin,
    "explore": Story.explore,
    "simulate": Story.simulate,
    "model": Story.model,
    "show": Story.show,
    "put": Story.put,
    "rest": Story.rest,
    "run": lambda runner, words: runner.cluster.settle(),
    "after": lambda runner, words: runner.cluster.advance(int(words[0])),
    "tick": lambda runner, words: runner.cluster.tick(
        DIRECTORY if words[0] == "directory" else f"node/{words[0]}"
    ),
    "deliver": lambda runner, words: runner.cluster.deliver(runner.letter(words)),
    "drop": Story.drop,
    "repeat": lambda runner, words: runner.cluster.wire.append(runner.letter(words)),
    "keep": lambda runner, words: runner.filter("keep", words),
    "lose": lambda runner, words: runner.filter("lose", words),
    "twice": lambda runner, words: runner.filter("twice", words),
    "free": Story.free,
    "cut": lambda runner, words: runner.cluster.cut.update(words),
    "mend": lambda runner, words: runner.cluster.cut.difference_update(words),
    "stall": lambda runner, words: setattr(runner.cluster.nodes[words[0]], "stalled", True),
    "resume": lambda runner, words: setattr(runner.cluster.nodes[words[0]], "stalled", False),
    "finish": lambda runner, words: runner.cluster.finish(
        words[0], runner.work(words[0], words[1:])
    ),
    "fail": Story.fail,
    "damage": Story.damage,
    "crash": Story.crash,
    "start": Story.start,
    "backup": lambda runner, words: runner.cluster.back_up(),
    "restore": lambda runner, words: runner.cluster.restore(),
}
"""The handler of each transcript verb. Any other first word is a client's name."""
