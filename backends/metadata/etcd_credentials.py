"""The certificates and password of an etcd client, which may be renewed while it runs."""

from __future__ import annotations

import re
from pathlib import Path
from threading import Lock
from typing import Final

from pinfold.backends.base import StoreDenied
from pinfold.system.watching import ChangeLog, WatchedFile

PEM_BLOCK: Final = re.compile(r"-----BEGIN ([\w ]+)-----[\w\s+/=]+-----END \1-----")


class CredentialFile:
    """The last usable contents of a file. Raises StoreDenied if the first version is unusable."""

    def __init__(self, file: str, log: ChangeLog | None, *, is_pem: bool) -> None:
        self.watch = WatchedFile(Path(file).expanduser(), "etcd credentials", log)
        self._is_pem = is_pem
        self._lock = Lock()
        failure = f"cannot read the etcd credentials in {file}"
        try:
            self.text = self._read()
        except OSError as error:
            raise StoreDenied(f"{failure}: {error.strerror}") from None
        if not self.text:  # gRPC aborts the process on a certificate without a key
            raise StoreDenied(f"{failure}: the file is empty")

    def refresh(self) -> None:
        with self._lock:
            self.watch.poll(self._read, self._apply)

    def _read(self) -> str:
        return self.watch.path.read_bytes().decode("utf-8-sig", "replace")

    def _apply(self, text: str) -> str:
        if self._is_pem:
            rest, blocks = PEM_BLOCK.subn("", text)
            if not blocks or "-----B" in rest or rest.endswith("-"):
                raise ValueError("it is not a complete PEM file")
        change = "" if text == self.text else "renewed"
        self.text = text
        return change
