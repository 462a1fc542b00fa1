"""Fast MessagePack serialization of attrs classes, for messages and metadata records."""

from pinfold.packing.packer import Dialect, NewerFieldInUse, Packer, decode_untyped

__all__ = ["Dialect", "NewerFieldInUse", "Packer", "decode_untyped"]
