"""The custom metadata stores and tiers that settings name, by entry point or `module:factory`.

Loading settings imports nothing, so a host needs only the backends that it opens. Names come from
flags, variables and the configuration file, and never from a peer, a store or a backup.
"""

from __future__ import annotations

import inspect
import os
import pkgutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final, cast

from attrs import frozen

from pinfold.backends.base import MetadataStore, StoreError, StoreForeign, StoreMissing
from pinfold.backends.tier import FolderTier, TierIo
from pinfold.core.directory.state import RECORD_TYPES
from pinfold.core.errors import PinfoldError
from pinfold.settings.schema import BUILT_IN_STORES, Settings, StoreSettings, parse_options
from pinfold.settings.site_identity import check_folder_site
from pinfold.settings.sources import ConfigError, make_unknown_name_error

STORE_GROUP: Final = "pinfold.metadata_stores"
TIER_GROUP: Final = "pinfold.tiers"
STORE_FOLDER: Final = "custom-store"
"""A custom store's folder in `directory.data`. LMDB refuses to create a store beside it."""


@frozen
class Plugin:
    """The factory that `setting` names. `group` is the group of its entry points."""

    setting: str
    name: str
    options: tuple[str, ...]
    group: str

    def __str__(self) -> str:
        return f"{self.setting} = {self.name}"

    def load(self, *arguments: object) -> Callable[[], object]:
        """Import the factory, and bind its arguments and options. Raises ConfigError."""
        target = self.name if ":" in self.name else self._find_entry_point()
        try:
            factory = pkgutil.resolve_name(target)
        except Exception as error:  # an import runs the user's code
            raise ConfigError(f"{self}: cannot import {target}: {error!r}") from error
        options = parse_options(self.options)
        try:
            inspect.signature(factory).bind(*arguments, **options)
        except TypeError as error:
            raise ConfigError(f"{self}: cannot call the factory: {error}") from None
        except ValueError:
            pass  # a compiled factory has no signature
        return lambda: factory(*arguments, **options)

    def create(self, factory: Callable[[], object], failure: type[PinfoldError]) -> object:
        """Call a loaded factory, and report another library's exception as `failure`."""
        try:
            return factory()
        except PinfoldError:
            raise
        except Exception as error:
            raise failure(f"{self}: cannot open it: {error!r}") from error

    def _find_entry_point(self) -> str:
        from importlib.metadata import entry_points

        installed = entry_points(group=self.group)
        targets = sorted(
            {f"{each.module}:{each.attr}" for each in installed.select(name=self.name)}
        )
        if len(targets) > 1:
            raise ConfigError(f"{self} is ambiguous: name one of {', '.join(targets)}")
        if not targets:
            built_in = BUILT_IN_STORES if self.group == STORE_GROUP else ()
            names = [*built_in, *sorted(installed.names), "MODULE:FACTORY"]
            raise make_unknown_name_error(self.setting, "backend", self.name, names)
        return targets[0]


def open_custom_store(
    settings: Settings, *, create: bool = False, store_id: str = ""
) -> MetadataStore:
    """Open the store that `directory.store` names. A new one gets `store_id`, or a random ID.

    Raises ConfigError or StoreError.
    """
    from pinfold.backends.metadata.lmdb_folder import DATA_NAME, sync_folder, translate_os_error

    directory = settings.directory
    folder = directory.data / STORE_FOLDER
    plugin = Plugin("directory.store", directory.store, directory.store_options, STORE_GROUP)
    factory = plugin.load(folder, RECORD_TYPES, store_id or os.urandom(16).hex())
    check_folder_site(settings)
    try:
        if (directory.data / DATA_NAME).exists():
            raise StoreForeign(
                f"{plugin}, but {directory.data} has a built-in store: back it up, and restore "
                "the backup with an empty directory.data"
            )
        if not folder.exists():
            if not create:
                raise StoreMissing(f"there is no store in {directory.data}")
            folder.mkdir(mode=0o750, parents=True)
            sync_folder(directory.data)
    except OSError as error:
        raise translate_os_error(error, folder, "use") from error
    store = plugin.create(factory, StoreError)
    if not isinstance(store, MetadataStore):
        raise ConfigError(f"{plugin} returned {type(store).__name__}, not a MetadataStore")
    return store


@contextmanager
def lock_custom_store(settings: Settings) -> Iterator[None]:
    """Exclude other directories and restores on this host. Raises StoreError."""
    from pinfold.backends.metadata.lmdb_folder import lock_folder, sync_folder, translate_os_error

    data = settings.directory.data
    try:
        if not data.exists():
            data.mkdir(mode=0o750, parents=True)
            sync_folder(data.parent)
    except OSError as error:
        raise translate_os_error(error, data, "create") from error
    lock = lock_folder(data)
    try:
        yield
    finally:
        lock.release_and_remove()


def choose_disk_opener(
    settings: Settings, default: Callable[[Path], FolderTier]
) -> Callable[[Path], FolderTier]:
    """Return the function that opens the SSD tier: `node.ssd_backend`, or else `default`."""
    node = settings.node
    plugin = Plugin("node.ssd_backend", node.ssd_backend, node.ssd_options, TIER_GROUP)
    return partial(_open_tier, plugin) if node.ssd_backend else default


def open_custom_shared_store(name: str, store: StoreSettings) -> FolderTier:
    plugin = Plugin(f"stores.{name}.backend", store.backend, store.options, TIER_GROUP)
    return _open_tier(plugin, Path(store.path))


def _open_tier(plugin: Plugin, folder: Path) -> FolderTier:
    return require_folder_tier(plugin.create(plugin.load(folder), TierIo), str(plugin))


def require_folder_tier(tier: object, factory: str) -> FolderTier:
    """Return what a user's factory has returned as a tier. Raises ConfigError for anything else."""
    if not hasattr(tier, "claim"):  # a protocol has no base class to test for
        remedy = ": wrap it in BlobTier" if hasattr(tier, "put") else ""
        raise ConfigError(f"{factory} returned {type(tier).__name__}, not a FolderTier{remedy}")
    return cast(FolderTier, tier)
