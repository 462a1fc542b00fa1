"""Keeps an engine's identity shared exactly while the engine has the weights that it names."""

from __future__ import annotations

from logging import Logger
from typing import Final, NamedTuple

from pinfold.engines.identity.model import (
    LOCAL,
    LOG,
    PRIVATE_PREFIX,
    Identity,
    Name,
    Unidentified,
    Weights,
)

UNREADABLE: Final = (
    "the weights cannot be read; reset the cache while they are awake and their device has free "
    "memory"
)


class Checksum(NamedTuple):
    """A checksum of an engine's weights."""

    value: str
    gap: str = ""
    """Why it does not show all that an update changes, or "" if it does."""


class WeightTracker:
    """Switches an identity between shared names and private ones.

    A name and a checksum belong to each other for the engine's lifetime. `checksum` is that of the
    weights which `identity` names now. None stands for an unknown checksum, and equals no other.
    With `may_name`, a checksum is itself a name, unless the identity has a revision file.
    `reset` is the engine's term for the call that reads that file.
    """

    def __init__(
        self,
        identity: Identity,
        checksum: Checksum | None,
        log: Logger = LOG,
        *,
        may_name: bool = True,
        reset: str = "reset with reset_connector=True",
    ) -> None:
        self._identity = identity
        self._log = log
        self._may_name = may_name
        self._reset = reset
        self._name = identity.name
        """The last name that applied."""
        self._names_by_checksum: dict[str, Name] = {}
        self._had_call = False
        """A call may have written to the weights since `_name` last applied."""
        self._has_foreign_kv = False
        """The engine's own cache may hold KV of other weights than the named ones."""
        if checksum is not None:
            self._names_by_checksum[checksum.value] = identity.name
            extent = f"partial, because {checksum.gap}" if checksum.gap else "complete"
            log.info("pinfold: checksum of the weights: %s (%s)", checksum.value, extent)

    @property
    def has_named_weights(self) -> bool:
        return self._identity.name == self._name

    def record_call(self) -> None:
        """Note a call that may write to the weights. A comparison must precede the next request."""
        self._had_call = True

    def record_update(self, reason: str) -> None:
        """Take a new private name, because the weights may change without a comparison."""
        self.record_call()
        self._identity.switch_to_unshared_identity(reason, quiet=not self.has_named_weights)

    def record_computation(self) -> None:
        """Note that the engine has added KV to its own cache."""
        self._has_foreign_kv |= not self.has_named_weights

    def record_reset(self, checksum: Checksum | None, *, read_revision: bool) -> None:
        """Choose the identity after the engine has emptied its own cache.

        With `read_revision`, a newly written revision file can name the current weights.
        """
        self._has_foreign_kv = False
        if checksum is None:
            self._identity.switch_to_unshared_identity(UNREADABLE)
            return
        stated = self._identity.take_new_revision() if read_revision else None
        try:
            name = self._choose_name(checksum, stated)
        except Unidentified as error:
            self._identity.switch_to_unshared_identity(str(error))
            return
        if stated not in (None, name):
            self._log.warning(
                "pinfold: ignoring the name in revision_file, because this engine has had the same "
                "weights under another one"
            )
        self._names_by_checksum[checksum.value] = name
        self._apply_name(name)

    def compare_checksum(self, checksum: Checksum | None) -> None:
        """Share under the last name if it still applies, or else take a new private one."""
        if checksum is None:
            reason = UNREADABLE
        elif self._names_by_checksum.get(checksum.value) != self._name:
            reason = "the weights have changed; reset the cache while no request runs"
        elif checksum.gap and self._had_call:
            reason = self._describe_gap(checksum)
        elif self._has_foreign_kv:
            reason = (
                "the engine still has KV of other weights; reset its cache while no request runs"
            )
        else:
            self._apply_name(self._name)
            return
        self._identity.switch_to_unshared_identity(reason)

    def compare_postponed(self, checksum: Checksum | None) -> None:
        """Like `compare_checksum`, if these weights have computed all KV since the last name."""
        if checksum is not None and self._names_by_checksum.get(checksum.value) == self._name:
            self._has_foreign_kv = False
        self.compare_checksum(checksum)

    def _choose_name(self, checksum: Checksum, stated: Name | None) -> Name:
        """Return the name of these weights, or raise `Unidentified`.

        Weights keep their first name, whatever the file states: the trainer may not have updated
        this engine yet.
        """
        known = self._names_by_checksum.get(checksum.value)
        if known is None:
            return self._name_new_weights(checksum, stated)
        is_untouched = known == self._name and not self._had_call
        if checksum.gap and not is_untouched and stated != known:
            raise Unidentified(self._describe_gap(checksum))
        _, revision = known
        has_no_shared_name = revision.startswith(PRIVATE_PREFIX)
        if has_no_shared_name and self._had_call and self._names_by_content():
            return self._name_new_weights(checksum, stated)
        return known

    def _name_new_weights(self, checksum: Checksum, stated: Name | None) -> Name:
        if self._names_by_content():
            if checksum.gap:
                raise Unidentified(self._describe_gap(checksum))
            return self._identity.make_name(Weights(LOCAL, f"checksum-{checksum.value}"))
        if stated is None:
            raise Unidentified(
                f"the weights have changed, and their version is unknown; {self._describe_remedy()}"
            )
        if stated in self._names_by_checksum.values():
            raise Unidentified(
                "revision_file gives other weights a name that this engine has had; give each "
                "version a new name"
            )
        if checksum.gap and not self._had_call:
            raise Unidentified(f"this engine has seen no update, and {checksum.gap}")
        return stated

    def _names_by_content(self) -> bool:
        return self._may_name and not self._identity.revision_file

    def _describe_gap(self, checksum: Checksum) -> str:
        return (
            f"the weights may have changed, and a checksum cannot identify them: {checksum.gap}; "
            f"name their version: {self._describe_remedy()}"
        )

    def _describe_remedy(self) -> str:
        if not self._may_name:
            return "use PinfoldConnector"
        return self._identity.describe_naming(self._reset)

    def _apply_name(self, name: Name) -> None:
        self._name = name
        self._had_call = False
        if not self.has_named_weights:
            self._identity.set_name(name)
