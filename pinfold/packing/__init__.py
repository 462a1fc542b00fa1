"""Fast MessagePack serialization of attrs classes, for messages and metadata records."""

from pinfold.packing.packer import Dialect, Packer, unpacked

__all__ = ["Dialect", "Packer", "unpacked"]
