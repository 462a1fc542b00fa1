"""The rule for a command's sequence number, which decides whether it is applied at all."""

from __future__ import annotations

from pinfold.core.answers import Answered
from pinfold.core.commands import Batch, Command, Create, Spec
from pinfold.core.errors import DOOR
from pinfold.verify.reference.context import get_refusal_reason
from pinfold.verify.reference.holds import CommandId
from pinfold.verify.reference.state import ModelState
from pinfold.verify.reference.view import require


def check_admission(
    model: ModelState, command: Command, response: Answered | None, now: int
) -> None:
    """Check the immediate response to a command, if any, and note a command that may wait."""
    model.holds.renew(command.client, command.session, now)
    session = model.holds.find_session(command.client, command.session)
    if session and command.sequence <= session.applied:
        return  # a duplicate
    check_commands_apply_in_order(model, command, response)
    puts = _list_puts_that_may_wait(command)
    if session and (puts or response is None):
        model.unanswered.setdefault(CommandId(command.session, command.sequence), puts)


def check_commands_apply_in_order(
    model: ModelState, command: Command, response: Answered | None
) -> None:
    """ONCE-1: exactly the next command of an open session is applied, if it is within the window.

    A put may wait for space, and the session's later commands then queue behind it.
    """
    session = model.holds.find_session(command.client, command.session)
    answer = response.answer if response else None
    reason = get_refusal_reason(answer)
    has_queue = any(each.session == command.session for each in model.unanswered)
    message = f"command {command.sequence} of {session} gets {answer}"
    if session is None:
        require(reason == "SessionEnded", "ONCE-1", message)
    elif command.sequence >= command.low + model.settings.window:
        require(reason == "WindowFull", "ONCE-1", message)
    elif command.sequence > session.applied + 1:
        if has_queue:
            require(response is None, "ONCE-1", message)
        else:
            require(reason == "Early", "ONCE-1", message)
    elif response is None:
        require(has_queue or _list_puts_that_may_wait(command), "ONCE-1", message)
    else:
        require(reason not in (*DOOR, "SessionEnded"), "ONCE-1", message)


def _list_puts_that_may_wait(command: Command) -> tuple[Spec, ...]:
    items = command.body.items if isinstance(command.body, Batch) else (command.body,)
    return tuple([each.spec for each in items if type(each) is Create and each.wait])
