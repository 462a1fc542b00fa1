"""A directory whose stored records all have a field that it never sets itself."""

from __future__ import annotations

from typing import Any

from pinfold.backends.base import MetadataStore
from pinfold.core import commands, plain
from pinfold.core.directory import Directory
from pinfold.core.directory.state import GroupRecord
from pinfold.core.effects import Ready
from pinfold.core.ids import Tier
from pinfold.core.reports import TierFill
from tests.support.directory_harness import N1, N2, DirectoryHarness, group_id_of


def make_unknown_fields(kind: type) -> tuple[tuple[int, Any], ...]:
    """Return the `unknown_fields` of a record to which a later release has added two fields."""
    known = len(plain.serialized_fields(kind))
    return (known, 0), (known + 1, ("later", b"\xff", None, (1.5, True)))


def list_parts(record: Any) -> dict[Any, Any]:
    """Return a record and the records in it, each under a key that lasts as long as it does."""
    if not isinstance(record, GroupRecord):
        return {} if record is None else {"record": record}
    group = record.group
    copies = {copy.id: copy for copy in record.copies}
    content = group.created, group.manifest  # new content brings its own `Spec`
    return {"record": record, "group": group, content: group.spec, **copies}


class GrowingHarness(DirectoryHarness):
    """Gives each record unknown fields at its first commit, and requires all others to keep them.

    `rewritten` collects the classes of the records that were committed again.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.rewritten: set[type] = set()
        self._stored: dict[tuple[str, Any], dict[Any, Any]] = {}
        super().__init__(*args, **kwargs)

    def list_added_values(self, kind: type) -> dict[str, Any]:
        return {"unknown_fields": make_unknown_fields(kind)}

    def _commit(self, ready: Ready) -> None:
        stored = self._stored
        for table, key, record in ready.persist:
            if record is None:
                stored.pop((table, key), None)
            for name, part in list_parts(record).items():
                for field, value in self.list_added_values(type(part)).items():
                    if name in stored.get((table, key), ()):
                        assert getattr(part, field) == value, f"{part} has lost {field}"
                        self.rewritten.add(type(part))
                    setattr(part, field, value)  # the directory's state has the same object
        for table, key, record in ready.persist:
            stored[table, key] = list_parts(record)
            if table == "groups" and key in self.state.groups and record and record.unknown_fields:
                self.state.unknown_record_fields[key] = record.unknown_fields
        super()._commit(ready)

    def restore(self, backup: Any = None, *, adopt: bool = True) -> None:
        if backup is not None:
            self._stored.clear()
        super().restore(backup, adopt=adopt)

    def fill_every_table(self) -> None:
        self.cluster = "c1"
        self.restore()
        self.restart()
        self.register(N1, cluster="c1", tiers=(TierFill(Tier.SSD, 100),))
        self.register(N2, cluster="c1")
        self.put("A", N1)
        self.put("B", N1)
        self.execute(commands.PinPrefix((group_id_of("B"),)))
        self.execute(commands.SetLimits("other", requests_per_s=5))
        self.execute(commands.Purge("other"))
        self.restart()


def move_group_with_a_new_directory(store: MetadataStore) -> None:
    """Start a directory on the records of `fill_every_table`, and move group A to n2."""
    world = DirectoryHarness()
    world.store = store
    world.cluster = "c1"
    world.directory = Directory(world.config, Directory.load(store.load()))
    world._start_term()
    world.session = world.open_session(token="next")
    for node in (N1, N2):
        world.register(node, cluster="c1")
    world.move_and_commit("A", N2)
