"""Access key files and the directory's allowlist file.

- `FOLDER/directory.key`, `node-n1.key`, `client-team-a.key`, `admin.key`: a role, a public key and
  a secret key. Only the file's owner should be able to read it.
- `FOLDER/allowed`: the allowlist, with one `KEY ROLE` entry per line.

The allowlist is kept outside the metadata store for two reasons: the first key must be added before
any admin can connect, and restoring a backup must not reinstate revoked keys. The directory reloads
the file whenever it changes.
"""

from __future__ import annotations

import os
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from attrs import define

from pinfold.core.errors import WorldError
from pinfold.loops.roles import ADMIN, ANY_NODE, NODE, parse_role
from pinfold.settings.files import copy_owner, read_text, replace_text
from pinfold.settings.schema import KeySettings
from pinfold.transport.keys import DIRECTORY, KeyPair, decode_key

KEY_FILE_VARIABLE: Final = "PINFOLD_KEYS_FILE"
ALLOWLIST_NAME: Final = "allowed"
KEYS_MAX: Final = 10_000
"""The maximum size of an allowlist, which nodes receive in a single message."""
ALLOWLIST_BYTES_MAX: Final = 8 * 2**20


class KeyFileError(WorldError):
    """An access key file or allowlist is unusable. The message names the file."""

    exit_code = 2


@define(frozen=True)
class AccessKey:
    """The contents of an access key file."""

    role: str
    pair: KeyPair


def read_key(file: Path) -> AccessKey:
    """Read and validate an access key file. Raises KeyFileError."""
    try:
        if file.stat().st_mode & 0o007:
            raise KeyFileError(f"the key {file} is world-readable: run chmod 600 {file}")
        fields = tomllib.loads(read_text(file))
        fields["role"] = parse_role(fields["role"])
        decode_key(fields["public"])
        decode_key(fields["secret"])
    except OSError as error:
        raise KeyFileError(f"cannot read the key {file}: {error.strerror}") from None
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        cause = f"{error} is missing" if isinstance(error, KeyError) else error
        raise KeyFileError(
            f"{file} is not a pinfold key ({cause}): create one with `pinfold keys new`"
        ) from None
    return AccessKey(fields["role"], KeyPair(fields["public"], fields["secret"]))


def write_key(file: Path, role: str, pair: KeyPair) -> None:
    """Create an access key file.

    Raises KeyFileError if the file exists, so that a key in use is never overwritten.
    """
    text = (
        f'# Keep secret: grants the role {role}.\nrole = "{role}"\npublic = "{pair.public}"\n'
        f'secret = "{pair.secret}"\n'
    )
    try:
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with os.fdopen(
            os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="utf-8"
        ) as stream:
            stream.write(text)
        if os.geteuid() == 0:
            copy_owner(file.parent, file)
    except FileExistsError:
        raise KeyFileError(
            f"the key {file} already exists: remove it, or pass another --name"
        ) from None
    except OSError as error:
        raise KeyFileError(f"cannot write the key {file}: {error.strerror}") from None


def load_server_key(settings: KeySettings, role: str) -> KeyPair | None:
    """Return this server's key pair, or None if no key is configured.

    Raises KeyFileError if the key is unusable or does not have `role`.
    """
    if not settings.file:
        return None
    access_key = read_key(Path(settings.file).expanduser())
    if access_key.role not in (role, role.startswith(NODE) and ANY_NODE):
        raise KeyFileError(
            f"{settings.file} has the role {access_key.role}, but this process needs {role}"
        )
    return access_key.pair


def load_client_key(file: str | Path = "") -> KeyPair | None:
    """Return the key pair in `file`, or else in the file that PINFOLD_KEYS_FILE names.

    Return None if neither is set. Raises KeyFileError.
    """
    file = file or os.environ.get(KEY_FILE_VARIABLE, "")
    return read_key(Path(file).expanduser()).pair if file else None


def key_file_path(folder: Path, name: str) -> Path:
    """Return the path of the key file for a role or a custom key name."""
    return folder / f"{name.removesuffix(':*').replace(':', '-')}.key"


def make_key(folder: Path, role: str, name: str = "") -> Path:
    """Create a key file in `folder`, and add the key to that folder's allowlist.

    A directory's key is not added. Raises KeyFileError.
    """
    from pinfold.transport.sockets import generate_key_pair

    file = key_file_path(folder, name or role)
    pair = generate_key_pair()
    allowlist_file = folder / ALLOWLIST_NAME
    read_allowlist(allowlist_file)  # fail before creating the key if the allowlist is invalid
    write_key(file, role, pair)
    if role != DIRECTORY:
        with edit_allowlist(allowlist_file) as roles:
            roles[pair.public] = role
    return file


def make_cluster_keys(folder: Path, nodes: Iterable[str]) -> KeyPair:
    """Create any missing keys for the directory, the nodes and an admin.

    Return the admin's key pair. Raises KeyFileError.
    """
    for role in (DIRECTORY, ADMIN, *(f"{NODE}:{name}" for name in nodes)):
        if not key_file_path(folder, role).exists():
            make_key(folder, role)
    return read_key(key_file_path(folder, ADMIN)).pair


def allowlist_path(settings: KeySettings) -> Path:
    """Return the allowlist's path, by default next to the directory's key. Raises KeyFileError."""
    if settings.list:
        return Path(settings.list).expanduser()
    if not settings.file:
        raise KeyFileError(
            "no key allowlist configured: pass --list FILE, or set keys.file to the directory's "
            "key file"
        )
    return Path(settings.file).expanduser().with_name(ALLOWLIST_NAME)


def read_allowlist(file: Path) -> dict[str, str]:
    """Return the role of each listed key. A missing file is empty. Raises KeyFileError."""
    roles: dict[str, str] = {}
    try:
        lines = read_text(file, ALLOWLIST_BYTES_MAX).splitlines()
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise KeyFileError(f"cannot read the allowlist {file}: {error}") from None
    for number, line in enumerate(lines, 1):
        fields = line.partition("#")[0].split()
        if not fields:
            continue
        try:
            if len(fields) != 2:
                raise ValueError(f"found {len(fields)} words")
            key = fields[0]
            role = parse_role(fields[1])
            if roles.get(key, role) != role:
                raise ValueError(f"the key already has the role {roles[key]}")
            decode_key(key)
            if role == DIRECTORY:
                raise ValueError(
                    "a directory's key is part of its endpoint and does not belong on the allowlist"
                )
        except ValueError as error:
            raise KeyFileError(f"{file}, line {number}: {error}; expected KEY ROLE") from None
        roles[key] = role
    if len(roles) > KEYS_MAX:
        raise KeyFileError(f"{file} has {len(roles)} keys; the limit is {KEYS_MAX}")
    return roles


@contextmanager
def edit_allowlist(file: Path) -> Iterator[dict[str, str]]:
    """Yield the allowlist's roles for editing, then write back the changes.

    A lock serializes concurrent commands, so that none undoes another's revocation.
    """
    import fcntl  # absent on Windows

    folder = os.open(file.resolve().parent, os.O_RDONLY)
    try:
        fcntl.flock(folder, fcntl.LOCK_EX)
        roles = read_allowlist(file)
        yield roles
        write_allowlist(file, roles)
    finally:
        os.close(folder)


def write_allowlist(file: Path, roles: Mapping[str, str]) -> None:
    """Write the allowlist, keeping the existing comments and line order.

    Removing a key also removes the comment on its line. Raises KeyFileError.
    """
    if len(roles) > KEYS_MAX:
        raise KeyFileError(f"{file} would have {len(roles)} keys; the limit is {KEYS_MAX}")
    previous = read_allowlist(file)
    lines = list[str]()
    if file.exists():
        for line in read_text(file, ALLOWLIST_BYTES_MAX).splitlines():
            entry, separator, comment = line.partition("#")
            if not (fields := entry.split()):
                lines.append(line)
            elif fields[0] in roles:
                lines.append(
                    roles[fields[0]].join(entry.rsplit(fields[1], 1)) + separator + comment
                )
    lines += [f"{key} {role}" for key, role in roles.items() if key not in previous]
    write_atomically(file, "".join(f"{line}\n" for line in lines))


def write_atomically(file: Path, text: str) -> None:
    """Replace a file atomically, so that readers never see a partial one. Raises KeyFileError."""
    try:
        replace_text(file, text)
    except OSError as error:
        raise KeyFileError(f"cannot write {file}: {error.strerror}") from None


class AllowlistFile:
    """A loader that rereads the directory's allowlist file after each change."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self._last_stamp: tuple[int, ...] | None = None

    def __call__(self) -> dict[str, str] | None:
        """Return the role of each key, or None if the file has not changed.

        Raises KeyFileError once if the file becomes unreadable. The last version then stays in
        effect.
        """
        stamp = self._read_inode_ctime_and_size()
        if stamp == self._last_stamp:
            return None
        is_first_read = self._last_stamp is None
        self._last_stamp = stamp
        if not stamp and not is_first_read:
            raise KeyFileError(
                f"the allowlist {self.file} is missing; the last version stays in effect"
            )
        return read_allowlist(self.file)

    def _read_inode_ctime_and_size(self) -> tuple[int, ...]:
        try:
            stat = self.file.stat()
        except OSError:
            return ()
        # Use ctime instead of mtime, so that a change of owner or permissions also causes a reload.
        return stat.st_ino, stat.st_ctime_ns, stat.st_size
