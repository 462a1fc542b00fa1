"""The configuration schema of servers, clients, logging and shared stores."""

from pinfold.settings.schema import (
    COUNT_MAX,
    NODE_DEFAULTS,
    ClientSettings,
    DirectorySettings,
    NodeSettings,
    Settings,
    StoreSettings,
    make_transport_limits,
)
from pinfold.settings.specs import (
    CORE_CONFIGS,
    PROCESS_FIELDS,
    SCHEMA,
    STORE_SCHEMA,
    SettingKind,
    SettingSpec,
)

__all__ = [
    "CORE_CONFIGS",
    "COUNT_MAX",
    "NODE_DEFAULTS",
    "PROCESS_FIELDS",
    "SCHEMA",
    "STORE_SCHEMA",
    "ClientSettings",
    "DirectorySettings",
    "NodeSettings",
    "SettingKind",
    "SettingSpec",
    "Settings",
    "StoreSettings",
    "make_transport_limits",
]
