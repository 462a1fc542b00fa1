"""Two private network namespaces, joined by a link that delays each packet. Needs root.

TCP's windows then limit a connection as on a real link, which they would not behind a proxy.
"""

from __future__ import annotations

import ctypes
import fcntl
import multiprocessing
import os
import select
import struct
import subprocess
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

NEAR_HOST = "10.77.0.1"
FAR_HOST = "10.77.0.2"
DEVICE = "delayed"
MTU = 65_000
"""Large packets keep the relay's CPU time small."""
_CLONE_NEWNET = 0x40000000
_TUNSETIFF = 0x400454CA
_IFF_TUN_WITHOUT_HEADER = 0x1001


def enter_new_host(address: str) -> int:
    """Move this thread and its later children to a new namespace. Return its end of a link."""
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot create a network namespace")
    end = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(end, _TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), _IFF_TUN_WITHOUT_HEADER))
    for command in (
        "link set lo up",
        f"address add {address}/30 dev {DEVICE}",
        f"link set {DEVICE} mtu {MTU} txqueuelen 5000 up",
    ):
        subprocess.run(["ip", *command.split()], check=True)
    return end


def _relay_packets(near: int, far: int, delay_s: float) -> None:
    in_flight = deque[tuple[float, int, bytes]]()
    while True:
        wait_s = None
        while in_flight:
            due_s, target, packet = in_flight[0]
            if (remaining_s := due_s - time.monotonic()) > 0:
                wait_s = remaining_s
                break
            os.write(target, packet)
            in_flight.popleft()
        readable, _, _ = select.select([near, far], [], [], wait_s)
        for source in readable:
            target = far if source == near else near
            in_flight.append((time.monotonic() + delay_s, target, os.read(source, MTU)))


@contextmanager
def join_hosts(near: int, far: int, round_trip_s: float) -> Iterator[None]:
    """Pass packets between two results of `enter_new_host`."""
    context = multiprocessing.get_context("fork")
    relay = context.Process(target=_relay_packets, args=(near, far, round_trip_s / 2))
    relay.start()
    try:
        yield
    finally:
        relay.kill()
        relay.join()
