"""Run a command under a systemd unit's sandbox settings.

Usage: `unshare -rm python sandbox.py UNIT_TEXT ROOT COMMAND...`

Applies ProtectSystem, StateDirectory, ReadWritePaths, RestrictAddressFamilies, NoNewPrivileges and
CapabilityBoundingSet with the kernel mechanisms that systemd uses. The unit's paths are below ROOT.
"""

import ctypes
import errno
import os
import re
import socket
import struct
import subprocess
import sys

MOUNT_SETATTR = 442
AT_FDCWD = -100
AT_RECURSIVE = 0x8000
ALLOW = 0x7FFF0000
ERRNO = 0x50000
EQUAL = 4


def set_read_only(path, value):
    attributes = struct.pack("4Q", value, not value, 0, 0)
    assert (
        ctypes.CDLL(None).syscall(
            MOUNT_SETATTR, AT_FDCWD, path.encode(), AT_RECURSIVE, attributes, ctypes.c_size_t(32)
        )
        == 0
    )


def restrict_address_families(families):
    seccomp = ctypes.CDLL("libseccomp.so.2")
    seccomp.seccomp_init.restype = ctypes.c_void_p
    rules = ctypes.c_void_p(seccomp.seccomp_init(ALLOW))
    call = seccomp.seccomp_syscall_resolve_name(b"socket")
    for family in set(range(64)) - families:
        condition = struct.pack("IIQQ", 0, EQUAL, family, 0)
        assert (
            seccomp.seccomp_rule_add_array(rules, ERRNO | errno.EAFNOSUPPORT, call, 1, condition)
            == 0
        )
    assert seccomp.seccomp_load(rules) == 0


def main(unit, root, *command):
    def read_setting(name):
        return " ".join(re.findall(rf"^{name}=(.*)$", unit, re.MULTILINE)).split()

    assert (
        read_setting("ProtectSystem"),
        read_setting("NoNewPrivileges"),
        read_setting("CapabilityBoundingSet"),
    ) == (["strict"], ["yes"], [])
    writable = [f"{root}/var/lib/{name}" for name in read_setting("StateDirectory")]
    writable += [root + path.removeprefix("-") for path in read_setting("ReadWritePaths")]
    for path in writable:
        os.makedirs(path, exist_ok=True)
        subprocess.run(["mount", "--bind", path, path], check=True)
    set_read_only("/", True)
    for path in writable:
        set_read_only(path, False)
    restrict_address_families(
        {getattr(socket, name) for name in read_setting("RestrictAddressFamilies")}
    )
    os.execvp(
        "setpriv", ["setpriv", "--no-new-privs", "--bounding-set=-all", "--inh-caps=-all", *command]
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
