"""The configuration schema of servers, clients, logging and shared stores."""

from pinfold.settings.schema import (
    CORE_CONFIGS,
    COUNT_MAX,
    NODE_DEFAULTS,
    PROCESS_FIELDS,
    SCHEMA,
    STORE_SCHEMA,
    ClientSettings,
    DirectorySettings,
    NodeSettings,
    SettingKind,
    Settings,
    SettingSpec,
    StoreSettings,
    make_transport_limits,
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
