"""The LMCache versions that the adapter is tested with."""

from typing import Final

TESTED: Final = ("0.5.7.post1",)
