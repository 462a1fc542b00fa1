"""A blocking socket that one thread uses at a time, in plain text or encrypted.

An encrypted channel sends frames: a length of four bytes, and that many bytes of AES-256-GCM with
their tag. Each direction has its own key, and the nonce is the frame's number. A frame that was
changed, replayed, reordered or shortened therefore fails authentication.
"""

from __future__ import annotations

import select
import socket
import struct
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext, suppress
from functools import cache
from time import monotonic
from typing import Any, Final

from pinfold.loans import Loan
from pinfold.transport.base import MIB, BadBytes
from pinfold.transport.direct import IOV_MAX, drop_leading_bytes

FRAME_BYTES: Final = MIB
KEY_BYTES_MAX: Final = 64 << 30
"""A channel is not reused after this many bytes, which is well within the limit of a GCM key."""
_LENGTH_BYTES = 4
_NONCE_BYTES = 12
_TAG_BYTES = 16


class BadFrame(BadBytes):
    """A frame of an encrypted stream has failed authentication."""


@cache
def find_cipher() -> Any:
    """Return the AEAD class, or None if `cryptography` is missing or too old."""
    try:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM
    except ImportError:
        return None
    return AESGCM if hasattr(AESGCM, "decrypt_into") else None


def split_into_pieces(buffers: Iterable[Any], size: int) -> Iterator[list[Any]]:
    """Regroup flat buffers into lists of at most `size` bytes and `IOV_MAX` views."""
    piece = list[Any]()
    space = size
    for buffer in buffers:
        rest = memoryview(buffer)
        while rest:
            piece.append(rest[:space])
            rest = rest[space:]
            space -= len(piece[-1])
            if not space or len(piece) == IOV_MAX:
                yield piece
                piece = []
                space = size
    if piece:
        yield piece


class Channel:
    """Sends and receives bytes without the GIL. Raises OSError once the connection has ended.

    `on_stall` is called after each `stall_s` without progress, and may raise to give up.
    """

    def __init__(self, sock: socket.socket, stall_s: float) -> None:
        sock.setblocking(True)
        timeout = struct.pack("@2l", *divmod(int(stall_s * 1e6), 10**6))
        for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
            sock.setsockopt(socket.SOL_SOCKET, option, timeout)
        self.socket = sock
        self._stall_s = stall_s
        self.on_stall: Callable[[], object] = bool
        self.active_s = monotonic()
        """When bytes last moved."""
        self.encrypted_bytes = 0
        self._encryptor: Any = None

    def start_encrypting(self, send_key: bytes, receive_key: bytes) -> None:
        self._encryptor, self._decryptor = map(find_cipher(), (send_key, receive_key))
        self._sent_frames = self._received_frames = 0
        self._frame = memoryview(bytearray(FRAME_BYTES + _TAG_BYTES))
        self._unread = memoryview(b"")

    def send(self, buffers: Iterable[Any], loan: Loan | None = None) -> None:
        """Send the buffers. Once their `loan` is recalled, the remaining bytes are zeros."""
        if self._encryptor is not None:
            for piece in split_into_pieces(buffers, FRAME_BYTES):
                self._send_frame(piece, loan)
        else:
            self._send_plain([each for each in buffers if len(each)], loan)

    def _send_frame(self, piece: list[Any], loan: Loan | None) -> None:
        size = sum(map(len, piece))
        frame = self._frame[: size + _TAG_BYTES]
        nonce = self._sent_frames.to_bytes(_NONCE_BYTES)
        self._sent_frames += 1
        self.encrypted_bytes += size
        with loan or nullcontext(True) as is_valid:
            parts = piece if is_valid else [bytes(size)]
            text = parts[0] if len(parts) == 1 else b"".join(parts)
            self._encryptor.encrypt_into(nonce, text, None, frame)
        self._send_plain([size.to_bytes(_LENGTH_BYTES), frame], None)

    def _send_plain(self, views: list[Any], loan: Loan | None) -> None:
        # A recall waits for the system call, which therefore must not block.
        flags = socket.MSG_NOSIGNAL | (socket.MSG_DONTWAIT if loan else 0)
        while views:
            sent = 0
            with loan or nullcontext(True) as is_valid, suppress(BlockingIOError):
                parts = views[:IOV_MAX] if is_valid else [bytes(min(len(views[0]), FRAME_BYTES))]
                sent = self.socket.sendmsg(parts, (), flags)
                self.active_s = monotonic()
            drop_leading_bytes(views, sent)
            if views and not (self._wait_for(select.POLLOUT, self._stall_s) if loan else sent):
                self.on_stall()

    def receive(self, size: int) -> bytearray:
        buffer = bytearray(size)
        self.receive_into([memoryview(buffer)])
        return buffer

    def receive_into(self, buffers: Iterable[memoryview]) -> None:
        """Fill the buffers. Raises `BadFrame`, after which their contents are undefined."""
        if self._encryptor is None:
            self._receive_plain([each for each in buffers if len(each)])
            return
        for buffer in buffers:
            rest = buffer
            while rest:
                count = min(len(rest), len(self._unread))
                rest[:count], self._unread = self._unread[:count], self._unread[count:]
                rest = rest[count or self._receive_frame(rest) :]

    def _receive_frame(self, target: memoryview) -> int:
        """Decrypt a frame into `target` and return its size. If it is larger, keep it unread."""
        from cryptography.exceptions import InvalidTag

        self._receive_plain([self._frame[:_LENGTH_BYTES]])
        size = int.from_bytes(self._frame[:_LENGTH_BYTES])
        if not 0 < size <= FRAME_BYTES:
            raise BadFrame("an encrypted frame has an invalid length")
        frame = self._frame[: size + _TAG_BYTES]
        fits = size <= len(target)
        self._receive_plain([frame])
        nonce = self._received_frames.to_bytes(_NONCE_BYTES)
        self._received_frames += 1
        self.encrypted_bytes += size
        try:
            if fits:
                self._decryptor.decrypt_into(nonce, frame, None, target[:size])
            else:
                self._unread = memoryview(self._decryptor.decrypt(nonce, frame, None))
        except InvalidTag:
            raise BadFrame("an encrypted frame was changed in transit") from None
        return size if fits else 0

    def _receive_plain(self, views: list[memoryview]) -> None:
        while views:
            try:
                count = self.socket.recvmsg_into(views[:IOV_MAX], 0, socket.MSG_WAITALL)[0]
            except BlockingIOError:
                self.on_stall()
                continue
            if not count:
                raise ConnectionResetError("the peer has closed the stream")
            self.active_s = monotonic()
            drop_leading_bytes(views, count)

    def has_input(self) -> bool:
        """Return whether bytes have arrived, or the peer has closed the connection."""
        return self._wait_for(select.POLLIN, 0)

    def _wait_for(self, event: int, timeout_s: float) -> bool:
        poller = select.poll()
        poller.register(self.socket, event)
        return bool(poller.poll(timeout_s * 1_000))
