"""The error of an invalid setting."""

from __future__ import annotations

from pinfold.core.errors import PinfoldError


class ConfigError(PinfoldError):
    """A setting is unknown, malformed or out of range.

    The message gives its source and the expected value.
    """

    exit_code = 2
