"""Test one node against a dictionary, with arbitrary orders, requests and storage I/O outcomes.

Storage operations complete in any order, fail, or find corruption. The model knows the content
sealed under each copy ID and the guards granted, and checks that:

- Reads return the sealed bytes (BYTES-1).
- A complete copy is readable unless the test freed or damaged it (COPY-1).
- Guarded memory does not change (USE-1).
- Each request gets one response (ANSWER-1).
- Nothing leaks once everything is released (CAP-1).

`NodeHarness.step` checks the node's own invariants.
"""

from __future__ import annotations

from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import invariant, precondition

from pinfold.core import events, orders, reports, requests
from pinfold.core.commands import Spec
from pinfold.core.effects import (
    CloneInstance,
    Instance,
    LoadBlocks,
    ReleaseInstance,
    StoreBlocks,
    VerifyInstance,
)
from pinfold.core.ids import CopyId, Peer, Reason, Tier
from pinfold.core.node.state import NodeConfig
from tests.model_based.failure_transcript import RecordingMachine, rule
from tests.support.node_harness import (
    N2,
    NODE2,
    READER,
    STORE,
    WRITER,
    NodeHarness,
    block_content,
    checksums_of,
    make_config,
    make_copy_id,
    make_spec,
    make_write,
    manifest_of,
)

PICK = st.integers(0, 1_000)
LOCAL_TIERS = st.sampled_from([Tier.DRAM, Tier.SSD])
FAILURES = st.sampled_from([Reason.FAILED, Reason.CORRUPT, Reason.LOST, Reason.NO_SPACE])


class RestartableNodeHarness(NodeHarness):
    """A node harness that tracks complete SSD files, the only local data that survives a
    restart.
    """

    def __init__(self, config: NodeConfig, boot: str) -> None:
        super().__init__(config, boot)
        self.published: dict[CopyId, tuple[Spec, bytes]] = {}

    def perform_io(self, operation: Any) -> Any:
        event = super().perform_io(operation)
        target = getattr(operation, "target", getattr(operation, "instance", None))
        if isinstance(target, Instance) and target.tier is Tier.SSD:
            if (
                isinstance(operation, VerifyInstance | CloneInstance)
                and getattr(event, "manifest", b"") == operation.manifest
            ):
                self.published[target.copy] = (operation.spec, operation.manifest)
            elif isinstance(operation, ReleaseInstance):
                self.published.pop(target.copy, None)
        return event


class NodeModel(RecordingMachine):
    NAME = "node"
    COMMAND = "python -m pytest tests/model_based/test_node_model.py"

    def __init__(self) -> None:
        super().__init__()
        self.boots = 0
        self.copies = 0
        self.tokens = 0
        self.contents: dict[CopyId, tuple[str, int]] = {}
        """The expected content name and block count of each copy. Reads must return only this
        content.
        """
        self.complete_copies: dict[CopyId, None] = {}
        """The copies that the node has reported as sealed or done."""
        self.may_be_refused: dict[CopyId, None] = {}
        """The copies that the test has freed, failed or damaged, whose reads may be refused."""
        self.reads: dict[str, CopyId] = {}
        self.replies_checked = 0
        self.objects: dict[CopyId, CopyId] = {}
        """Maps each spilled copy to its source."""
        self.request_counts: dict[str, int] = {}
        self.mapped: dict[int, tuple[CopyId, list[tuple[Any, bytes]]]] = {}
        """Maps each guard to its copy and to the memory contents at the time it was granted."""
        self.boot_node({}, {})

    def boot_node(
        self, stored_bytes: dict[Any, bytes], published: dict[CopyId, tuple[Spec, bytes]]
    ) -> None:
        self.boots += 1
        self.harness = RestartableNodeHarness(
            make_config(dram=10, ssd=8, fetch_chunk=2, fetches_bytes_max=50), f"b{self.boots}"
        )
        self.harness.bytes = stored_bytes
        self.harness.published = published
        self.harness.incarnation = self.boots
        for copy, (spec, manifest) in published.items():
            self.harness.step(events.InstanceFound(copy, spec, manifest, Tier.SSD))
        self.harness.register()
        self.request_counts = {}
        self.mapped = {}
        self.replies_checked = 0

    def next_token(self) -> str:
        self.tokens += 1
        return f"t{self.tokens}"

    def next_copy_id(self) -> CopyId:
        self.copies += 1
        return make_copy_id(self.copies)

    def send_request(self, request: Any) -> None:
        self.request_counts[request.token] = self.request_counts.get(request.token, 0) + 1
        self.harness.step(request)

    def send_and_complete(self, request: Any) -> None:
        self.request_counts[request.token] = 1
        self.harness.step_and_complete_io(request)

    def list_readable_copies(self) -> list[CopyId]:
        return [copy for copy in self.complete_copies if copy not in self.may_be_refused]

    def pick_copy(self, number: int) -> CopyId:
        return list(self.contents)[number % len(self.contents)]

    @rule(blocks=st.integers(1, 4), tier=LOCAL_TIERS)
    def reserve_copy(self, blocks: int, tier: Tier) -> None:
        copy = self.next_copy_id()
        self.contents[copy] = (f"content {copy}", blocks)
        self.harness.reserve(copy, f"content {copy}", blocks, tier)

    @rule(blocks=st.integers(1, 4), tier=LOCAL_TIERS)
    def put_copy(self, blocks: int, tier: Tier) -> None:
        """Write a whole copy, so that other rules have something to read, move and lose.

        Other storage operations stay pending.
        """
        self.reserve_copy(blocks, tier)
        copy = make_copy_id(self.copies)
        if self.harness.node.state.copies[copy].places:
            self.send_and_complete(
                make_write(copy, f"content {copy}", range(blocks), self.next_token())
            )
            self.send_and_complete(
                requests.EndWrite(
                    WRITER, self.next_token(), copy, manifest_of(f"content {copy}", blocks)
                )
            )

    @precondition(lambda self: self.list_readable_copies())
    @rule(number=PICK)
    def read_readable_copy(self, number: int) -> None:
        """Read a copy that must be readable."""
        wanted = self.list_readable_copies()
        self.read_blocks(wanted[number % len(wanted)], 0)

    @rule(blocks=st.integers(1, 4), tier=LOCAL_TIERS)
    def fetch_from_peer(self, blocks: int, tier: Tier) -> None:
        copy = self.next_copy_id()
        name = f"content {copy}"
        self.contents[copy] = (name, blocks)
        source = make_copy_id(copy.revision, 5)
        spec = make_spec(name, blocks)
        manifest = manifest_of(name, blocks)
        self.harness.send_order(orders.Fetch(copy, spec, manifest, source, N2, NODE2, tier, 20_000))

    @precondition(lambda self: self.harness.sent_messages(requests.Read))
    @rule(number=PICK, right=st.integers(0, 9))
    def answer_read_as_peer(self, number: int, right: int) -> None:
        """Answer one of the node's recent `Read` requests, possibly twice or with wrong bytes."""
        reads = self.harness.sent_messages(requests.Read)
        read = reads[-1 - number % min(len(reads), 4)]
        name, blocks = self.contents[make_copy_id(read.copy.revision)]
        if right == 0:
            name = "wrong"
        checksums = tuple(checksums_of(name, blocks)[block] for block in read.blocks)
        data = tuple(block_content(name, block) for block in read.blocks)
        sizes = tuple(map(len, data))
        self.harness.step(
            requests.Blocks(
                N2, read.token, read.copy, read.blocks, sizes, "crc32", checksums, Tier.DRAM, data
            )
        )

    @precondition(lambda self: self.contents)
    @rule(number=PICK)
    def spill_copy(self, number: int) -> None:
        source = self.pick_copy(number)
        copy = self.next_copy_id()
        name, blocks = self.contents[source]
        self.objects[copy] = source
        self.harness.send_order(
            orders.Spill(
                copy, make_spec(name, blocks), manifest_of(name, blocks), source, STORE, 20_000
            )
        )

    @precondition(lambda self: self.objects)
    @rule(number=PICK, tier=LOCAL_TIERS)
    def fetch_from_store(self, number: int, tier: Tier) -> None:
        item = list(self.objects)[number % len(self.objects)]
        copy = self.next_copy_id()
        name, blocks = self.contents[copy] = self.contents[self.objects[item]]
        spec = make_spec(name, blocks)
        manifest = manifest_of(name, blocks)
        self.harness.send_order(
            orders.Fetch(copy, spec, manifest, item, STORE, Peer(""), tier, 20_000)
        )

    @precondition(lambda self: self.contents)
    @rule(number=PICK)
    def free_copy(self, number: int) -> None:
        copy = self.pick_copy(number)
        self.may_be_refused[copy] = None
        self.harness.send_order(orders.Free(copy))

    @precondition(lambda self: self.objects)
    @rule(number=PICK)
    def free_object(self, number: int) -> None:
        self.harness.send_order(
            orders.FreeObject(list(self.objects)[number % len(self.objects)], STORE)
        )

    @precondition(lambda self: self.contents and self.harness.order_number)
    @rule(number=PICK, incarnation=st.integers(-1, 1))
    def send_stale_order(self, number: int, incarnation: int) -> None:
        """Send an order with a stale number or a wrong incarnation, which must change nothing."""
        harness = self.harness
        stale = harness.order_number if incarnation == 0 else harness.order_number + 5
        body = orders.Free(self.pick_copy(number))
        harness.expect_no_change(
            orders.Order(0, harness.term, harness.incarnation + incarnation, stale, body)
        )

    @precondition(lambda self: self.contents)
    @rule(number=PICK, wrong=st.integers(0, 9), first=st.integers(0, 1))
    def write_block(self, number: int, wrong: int, first: int) -> None:
        copy = self.pick_copy(number)
        name, blocks = self.contents[copy]
        numbers = range(first if blocks > 1 else 0, blocks)
        self.send_request(make_write(copy, name if wrong else "wrong", numbers, self.next_token()))

    @precondition(lambda self: self.contents)
    @rule(number=PICK)
    def end_write(self, number: int) -> None:
        copy = self.pick_copy(number)
        self.send_request(
            requests.EndWrite(WRITER, self.next_token(), copy, manifest_of(*self.contents[copy]))
        )

    @precondition(lambda self: self.contents)
    @rule(number=PICK)
    def abort_write(self, number: int) -> None:
        self.send_request(requests.AbortWrite(WRITER, self.next_token(), self.pick_copy(number)))

    @precondition(lambda self: self.contents)
    @rule(number=PICK, block=st.integers(0, 3))
    def read_block(self, number: int, block: int) -> None:
        self.read_blocks(self.pick_copy(number), block)

    def read_blocks(self, copy: CopyId, block: int) -> None:
        count = self.contents[copy][1]
        blocks = (block % count,) if block else tuple(range(count))
        token = self.next_token()
        self.reads[token] = copy
        self.send_request(requests.Read(READER, token, copy, blocks))

    @precondition(lambda self: self.contents)
    @rule(number=PICK, stay=st.booleans())
    def acquire_guard(self, number: int, stay: bool) -> None:
        token = self.next_token()
        self.send_request(
            requests.Acquire(READER, token, "process:1/1", self.pick_copy(number), False, stay)
        )
        answer = self.harness.replies[-1][1]
        if isinstance(answer, requests.Guarded):
            instance = Instance(answer.copy, answer.tier, answer.slots)
            keys = self.harness.storage_keys(instance, self.contents[answer.copy][1])
            self.mapped[answer.guard] = (
                answer.copy,
                [(key, self.harness.bytes.get(key, b"")) for key in keys],
            )

    @precondition(lambda self: self.mapped)
    @rule(number=PICK)
    def release_guard(self, number: int) -> None:
        """Release one guard."""
        guard = list(self.mapped)[number % len(self.mapped)]
        del self.mapped[guard]
        self.send_request(requests.Let(READER, self.next_token(), guard))

    @rule()
    def report_process_exit(self) -> None:
        self.mapped.clear()
        self.harness.step(events.ProcessExited("process:1/1"))

    @precondition(lambda self: self.harness.operations)
    @rule(number=PICK)
    def complete_one_io(self, number: int) -> None:
        operations = list(self.harness.operations.values())
        self.harness.complete_io(operations[number % len(operations)])

    @precondition(lambda self: self.harness.operations)
    @rule()
    def complete_all_io(self) -> None:
        self.harness.complete_all_io()

    @precondition(lambda self: self.harness.operations)
    @rule(number=PICK, reason=FAILURES)
    def fail_one_io(self, number: int, reason: Reason) -> None:
        operations = list(self.harness.operations.values())
        operation = operations[number % len(operations)]
        if isinstance(operation, CloneInstance):
            self.may_be_refused[operation.source.copy] = None
            self.may_be_refused[operation.target.copy] = None
        elif isinstance(operation, LoadBlocks | VerifyInstance | StoreBlocks):
            self.may_be_refused[operation.instance.copy] = None
        self.harness.fail_io(operation, reason)

    @precondition(lambda self: self.harness.bytes)
    @rule(number=PICK)
    def corrupt_and_read_copy(self, number: int) -> None:
        """Corrupt a stored copy that no process has mapped, then read it."""
        guarded_keys = [key for _, snapshot in self.mapped.values() for key, _ in snapshot]
        for copy in list(self.harness.node.state.copies.values()):
            for place in copy.places:
                keys = self.harness.storage_keys(place.instance, 4)
                if copy.id.revision == number % (self.copies or 1) + 1 and not any(
                    key in guarded_keys for key in keys
                ):
                    self.may_be_refused[copy.id] = None
                    self.harness.corrupt_blocks(place.instance)
                    if copy.id in self.contents:
                        self.read_blocks(copy.id, 0)

    @precondition(lambda self: self.contents)
    @rule(number=PICK)
    def quarantine_copy(self, number: int) -> None:
        self.harness.step(events.WriterUncertain(self.pick_copy(number)))

    @precondition(lambda self: self.contents)
    @rule(number=PICK)
    def lift_quarantine(self, number: int) -> None:
        self.harness.step(events.QuarantineLifted(self.pick_copy(number)))

    @rule(after_ms=st.sampled_from([0, 50, 1_000, 25_000]))
    def tick(self, after_ms: int) -> None:
        self.harness.tick(after_ms)

    @rule()
    def expire_lease_and_register_again(self) -> None:
        """Expire the node's lease, then register the node again in a new term."""
        harness = self.harness
        harness.step(orders.RegisterAgain(0, harness.term, harness.incarnation))
        harness.term += 1
        harness.order_number = 0
        harness.step(
            orders.Registered(
                0,
                harness.term,
                harness.node.config.name,
                harness.node.boot,
                harness.incarnation,
                10_000,
            )
        )

    @precondition(lambda self: self.harness.node.state.copies)
    @rule(sure=st.integers(0, 3))
    def lose_the_fastest_tier(self, sure: int) -> None:
        if sure != 3:
            return
        tier = self.harness.node.config.tiers[0].tier
        self.may_be_refused |= dict.fromkeys(self.harness.node.state.lru[tier])
        self.harness.step(events.TierWithdrawn(tier))

    @precondition(lambda self: self.harness.node.state.copies)
    @rule(sure=st.integers(0, 3))
    def crash_or_stop_node(self, sure: int) -> None:
        """Crash and restart the node if `sure` is 0, losing its memory and unfinished files.

        If `sure` is 3, ask for a graceful stop, during which the node must keep serving. Other
        values do nothing.
        """
        if sure == 3:
            self.harness.step(events.FlushRetryDue())  # only an earlier request's flush retries
            self.harness.step(events.EndAsked())
        if sure:
            return
        published = dict(self.harness.published)
        stored_bytes = {
            key: data
            for key, data in self.harness.bytes.items()
            if key[0] is Tier.REMOTE_SSD or (key[0] is Tier.SSD and key[2] in published)
        }
        for copy in self.contents:
            self.may_be_refused[copy] = None
        self.boot_node(stored_bytes, published)

    @invariant()
    def check_reported_facts(self) -> None:
        """Check the reported facts, and record the copies that must be readable from now on."""
        for message in self.harness.sent_messages(reports.Report):
            for fact in message.facts:
                if (
                    isinstance(fact, reports.Sealed | reports.CopyDone)
                    and fact.copy in self.contents
                ):
                    assert fact.manifest == manifest_of(*self.contents[fact.copy])
                    self.complete_copies[fact.copy] = None
                if isinstance(fact, reports.Freed):
                    held = [copy for copy, _ in self.mapped.values()]
                    assert fact.copy not in held, "Freed was reported while a guard was held"
        self.harness.sent = [
            sent for sent in self.harness.sent if isinstance(sent[1], requests.Read)
        ]

    @invariant()
    def check_reads_return_sealed_bytes(self) -> None:
        for answer in self.harness.sent_responses(requests.Blocks):
            name, _ = self.contents[answer.copy]
            assert answer.data == tuple(block_content(name, block) for block in answer.blocks)

    @invariant()
    def check_complete_copies_readable(self) -> None:
        new = self.harness.replies[self.replies_checked :]
        self.replies_checked = len(self.harness.replies)
        for _, answer in new:
            copy = self.reads.get(answer.token)
            if isinstance(answer, requests.NodeRefused) and copy in self.complete_copies:
                assert copy in self.may_be_refused, (
                    f"{copy} must be readable, but the read was refused: {answer.refusal}"
                )

    @invariant()
    def check_guarded_memory_unchanged(self) -> None:
        for copy, snapshot in self.mapped.values():
            for key, data in snapshot:
                assert self.harness.bytes.get(key) == data, (
                    f"{copy} was changed under a guard at {key}"
                )

    @invariant()
    def check_verified_manifests(self) -> None:
        for copy in self.harness.node.state.copies.values():
            if copy.condition is reports.Condition.VERIFIED and not copy.failed:
                assert copy.manifest == manifest_of(*self.contents[copy.id])

    def check_final_state(self) -> None:
        """Stop all faults, release everything, and check for unanswered requests and leaks."""
        harness = self.harness
        self.report_process_exit()
        harness.complete_all_io()
        for copy in list(harness.node.state.copies):
            harness.send_order(orders.Free(copy))
        for _ in range(20):
            harness.complete_all_io()
            harness.tick(10_000)
        state = harness.node.state
        assert not state.copies
        assert not harness.operations
        for tier, slots in state.slots.items():
            assert slots.used == slots.quarantined, f"{tier.name} leaks"
        answered: dict[str, int] = {}
        for _, answer in harness.replies:
            answered[answer.token] = answered.get(answer.token, 0) + 1
        assert answered == self.request_counts


TestNodeModel = NodeModel.TestCase
