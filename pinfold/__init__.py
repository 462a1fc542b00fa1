"""pinfold is a distributed KV cache for LLM serving.

Use `connect` or `connect_async` for a cluster, and `LocalCache` for a cache inside one process. Importing the package requires
only attrs.

`pinfold.core` holds the protocol as three deterministic, I/O-free state machines. `pinfold.backends` has the metadata stores and
storage tiers, `pinfold.transport` the networking, and `pinfold.packing` the serialization.
"""

from .client import Connection as Connection
from .client import connect as connect
from .client.advice import Advice as Advice
from .client.advice import Costs as Costs
from .client.advice import Worker as Worker
from .client.advice import advise as advise
from .client.aio import AsyncConnection as AsyncConnection
from .client.aio import connect_async as connect_async
from .client.loop import CallFailed as CallFailed
from .client.loop import ConnectionEnded as ConnectionEnded
from .core.ids import Key as Key
from .core.ids import Layout as Layout
from .core.ids import Tier as Tier
from .local import LocalCache as LocalCache

__version__ = "0.1.0.dev0"
