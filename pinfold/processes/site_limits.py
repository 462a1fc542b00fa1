"""The tenant limits of a site, with which each new cell starts."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from pinfold.core.errors import WorldError
from pinfold.core.evolve import evolve
from pinfold.core.limits import PRIORITIES, UNLIMITED, TenantLimits
from pinfold.core.plain import list_known_fields
from pinfold.loops.roles import ADMIN
from pinfold.settings.cells import Cells
from pinfold.settings.keys import key_file_path, read_key, write_atomically
from pinfold.settings.sources import ConfigError
from pinfold.system.text_files import read_text

LIMITS_NAME: Final = "limits.json"
QUERY_MS: Final = 2_000
FIELDS: Final = list_known_fields(TenantLimits)[1:]
LimitTable = dict[str, TenantLimits]


def read_site_limits(folder: Path) -> LimitTable:
    """Return the limits in a site's folder. A missing file has none. Raises ConfigError."""
    try:
        document = json.loads(read_text(folder / LIMITS_NAME))
        return {tenant: _parse_limits(tenant, values) for tenant, values in document.items()}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, AttributeError, RecursionError) as error:
        raise ConfigError(
            f"cannot read the tenant limits in {folder / LIMITS_NAME} ({error}): correct or "
            "delete the file"
        ) from None


def _parse_limits(tenant: str, values: dict[str, Any]) -> TenantLimits:
    for name, value in values.items():
        is_count = type(value) is int and 0 <= value <= 2**60
        if name not in FIELDS or not (value in PRIORITIES if name == "priority" else is_count):
            raise ValueError(f"tenant {tenant!r} has {name} = {value!r}")
    if not tenant:
        raise ValueError("a tenant has no name")
    return evolve(UNLIMITED, tenant=tenant, **values)


def write_site_limits(folder: Path, table: Mapping[str, TenantLimits]) -> None:
    document = {
        tenant: {name: value for name in FIELDS if (value := getattr(table[tenant], name))}
        for tenant in sorted(table)
    }
    write_atomically(folder / LIMITS_NAME, json.dumps(document, indent=2) + "\n")


def fetch_cell_limits(folder: Path, cells: Cells) -> list[tuple[TenantLimits, ...]]:
    """Return the limits of each cell that responds to the admin key in `folder`, if it has one."""
    from pinfold.processes import probe

    def fetch(addresses: tuple[str, ...]) -> tuple[TenantLimits, ...] | None:
        with suppress(WorldError):
            key = read_key(key_file_path(folder, ADMIN)).pair
            if not all(map(probe.describe_connect_failure, addresses)):
                return probe.fetch_status(",".join(addresses), QUERY_MS, key).limits
        return None

    with ThreadPoolExecutor(32) as threads:
        return [each for each in threads.map(fetch, cells.values()) if each is not None]


def merge_limits(saved: LimitTable, cells: Iterable[Iterable[TenantLimits]]) -> LimitTable:
    """Return each limit as most of the `cells` have it.

    A tie goes to the `saved` value, and otherwise to a value that is set.
    """
    tables = [{each.tenant: each for each in cell} for cell in cells]
    merged = LimitTable()
    for tenant in sorted(set(saved).union(*tables)):
        values = {}
        for name in FIELDS:
            votes = [getattr(table.get(tenant, UNLIMITED), name) for table in tables]
            preferred = [getattr(saved[tenant], name)] if tenant in saved else []
            values[name] = max([*preferred, *filter(None, votes), *votes], key=votes.count)
        if any(values.values()):
            merged[tenant] = TenantLimits(tenant, **values)
    return merged
