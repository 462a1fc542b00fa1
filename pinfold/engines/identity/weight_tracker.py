"""Keeps an engine's identity shared exactly while the engine has the weights that it names."""

from __future__ import annotations

from logging import Logger

from pinfold.engines.identity.model import LOG, Identity


class WeightTracker:
    """Switches an identity between its name and private ones.

    `checksum` is that of the weights which `identity` names now. None stands for an unknown
    checksum, and equals no other.
    """

    def __init__(self, identity: Identity, checksum: str | None, log: Logger = LOG) -> None:
        self._identity = identity
        self._log = log
        self._name = identity.name
        self._named_checksum = checksum
        self._has_foreign_kv = False
        """The engine's own cache may hold KV of other weights than the named ones."""

    @property
    def has_named_weights(self) -> bool:
        return self._identity.name == self._name

    def record_update(self, call: str) -> None:
        """Make the identity private, because `call` is about to write to the weights."""
        self._identity.switch_to_unshared_identity(
            f"{call} changes the weights; reset the cache afterwards",
            quiet=not self.has_named_weights,
        )

    def record_computation(self) -> None:
        """Note that the engine has added KV to its own cache."""
        self._has_foreign_kv |= not self.has_named_weights

    def record_reset(self, checksum: str | None, *, read_revision: bool) -> None:
        """Choose the identity after the engine has emptied its own cache.

        With `read_revision`, a newly written revision file names the current weights.
        """
        self._has_foreign_kv = False
        if read_revision and self._identity.adopt_new_revision():
            is_renamed = self._identity.name != self._name
            if checksum is None and not is_renamed:  # as while the weights are asleep
                checksum = self._named_checksum
            if is_renamed == (checksum == self._named_checksum):
                self._log.warning(
                    "pinfold: revision_file gives %s; engines will load wrong KV unless it names "
                    "the weights that this engine has at every reset, pause and sleep",
                    "the same weights a new name" if is_renamed else "other weights the same name",
                )
            self._name = self._identity.name
            self._named_checksum = checksum
        else:
            self.compare_checksum(checksum)

    def compare_checksum(self, checksum: str | None) -> None:
        """Share under the last name if it still applies, or else take a new private one."""
        if checksum is None or checksum != self._named_checksum:
            remedy = self._identity.describe_naming("reset with reset_connector=True")
            self._identity.switch_to_unshared_identity(
                f"the weights have changed, and their version is unknown; {remedy}"
            )
        elif self._has_foreign_kv:
            self._identity.switch_to_unshared_identity(
                "the engine still has KV of other weights; reset its cache while no request runs"
            )
        elif not self.has_named_weights:
            self._identity.set_name(self._name)
