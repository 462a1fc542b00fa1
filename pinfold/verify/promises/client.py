"""The rules about one step of a client, and their entry point."""

from __future__ import annotations

from typing import Any

from attrs import define

from pinfold.core.answers import Answered, Pinned
from pinfold.core.client.calls import GetGroup, GotGroup, PutDone
from pinfold.core.effects import Ready
from pinfold.core.requests import NodeRefused
from pinfold.verify.promises.rules import RuleSet, require


@define
class ClientStep:
    """A client's step. `before` and `after` are of type `ClientState`."""

    before: Any
    after: Any
    event: Any
    ready: Ready

    @property
    def kinds(self) -> tuple[type, ...]:
        return (type(self.event),)

    def list_answered(self) -> list[tuple[Any, Any]]:
        """Return each pending command that the event answers, with its response."""
        if type(self.event) is not Answered or self.event.sequence not in self.before.numbers:
            return []
        items = self.before.numbers[self.event.sequence].items
        answer = self.event.answer
        return list(zip(items, getattr(answer, "items", [answer]), strict=False))


on_client_step = RuleSet[ClientStep]()


def check_client_step(before: Any, after: Any, event: Any, ready: Ready) -> None:
    """Raise `InvariantViolation` if the step between two client states broke a promise."""
    on_client_step.check(ClientStep(before, after, event, ready))


@on_client_step()
def check_lost_hold_is_listed(step: ClientStep) -> None:
    """HOLD-4: a hold that ends without the response to a command is listed in `lost_holds`."""
    ended = step.before.holds.keys() - step.after.holds
    if ended and getattr(step.event, "sequence", None) not in step.before.numbers:
        require(ended <= set(step.after.lost_holds), "HOLD-4", "a hold ends unreported")


@on_client_step()
def check_holds_end_with_session(step: ClientStep) -> None:
    """HOLD-4: a client that has lost its session counts on none of its holds."""
    if step.before.session.id and not step.after.session.id:
        require(not step.after.holds, "HOLD-4", "a hold outlives its session")


@on_client_step(Answered)
def check_pinned_copy_is_read(step: ClientStep) -> None:
    """ROUTE-2: a read that has pinned a copy reads that one."""
    for command, answer in step.list_answered():
        call = step.after.calls.get(command.owner)
        if type(answer) is Pinned and call and call.step == "read":
            require(call.route.copy == answer.route.copy, "ROUTE-2", "an unpinned copy is read")


@on_client_step()
def check_returned_pin_is_not_released(step: ClientStep) -> None:
    """HOLD-3: a client does not release a pin that it hands to its caller."""
    for reply in step.ready.reply:
        result = getattr(reply.message, "value", None)
        if isinstance(result, PutDone | GotGroup | Pinned) and result.hold:
            is_released = result.hold in _list_released(step.ready)
            require(not is_released, "HOLD-3", "a caller gets a released pin")


def _list_released(ready: Ready) -> list[Any]:
    bodies = [getattr(send.message, "body", None) for send in ready.send]
    items = [item for body in bodies for item in getattr(body, "items", [body])]
    return [getattr(item, "hold", None) for item in items]


@on_client_step()
def check_put_waits_for_its_copies(step: ClientStep) -> None:
    """REPL-3: a put with `copies=N` returns only with the directory's confirmation of N copies."""
    for reply in step.ready.reply:
        call = step.before.calls.get(reply.target)
        result = getattr(reply.message, "value", None)
        if type(result) is PutDone and call and call.op.copies > 1:
            confirmed = [
                (command.owner, command.body.copies)
                for command, answer in step.list_answered()
                if getattr(answer, "enough", False)
            ]
            # One internal call, the carrier, stores all chunks of a run.
            owner = call.carrier or call.call
            require((owner, call.op.copies) in confirmed, "REPL-3", "a put returns too early")


@on_client_step(NodeRefused)
def check_stale_route_costs_an_attempt(step: ClientStep) -> None:
    """ROUTE-1: a read of a stale copy uses up an attempt, or one of its route's replicas."""
    request = step.before.exchanges.get(step.event.token)
    if request and step.event.refusal.reason == "StaleCopy":
        old = step.before.calls.get(request.owner)
        new = step.after.calls.get(request.owner)
        if old and new and type(old.op) is GetGroup:
            is_used = new.attempt > old.attempt or len(new.route.replicas) < len(old.route.replicas)
            # A read may overtake the directory's order to a relay, and is then sent again.
            is_resent = old.route.loadable and step.event.token in step.after.exchanges
            require(is_used or is_resent, "ROUTE-1", "a stale route uses no attempt")
