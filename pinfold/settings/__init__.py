"""The configuration schema of servers, clients, logging and shared stores."""

from pinfold.settings.schema import (
    FILLED_IN,
    KEYS,
    LIMITS,
    MANY,
    NODE,
    STORE_KEYS,
    ClientSettings,
    DirectorySettings,
    Key,
    Kind,
    NodeSettings,
    Settings,
    StoreSettings,
    wire_limits,
)

__all__ = [
    "FILLED_IN",
    "KEYS",
    "LIMITS",
    "MANY",
    "NODE",
    "STORE_KEYS",
    "ClientSettings",
    "DirectorySettings",
    "Key",
    "Kind",
    "NodeSettings",
    "Settings",
    "StoreSettings",
    "wire_limits",
]
