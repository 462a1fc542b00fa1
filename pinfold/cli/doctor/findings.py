"""The result of a check of `pinfold doctor`."""

from __future__ import annotations

from typing import Final

from attrs import define

OK: Final = "ok"
WARN: Final = "warn"
FAIL: Final = "fail"


@define(frozen=True)
class Finding:
    """The result of one check.

    `what` names the subject, `verdict` is `ok`, `warn` or `fail`, and `sentence` is the message.
    """

    what: str
    verdict: str
    sentence: str
