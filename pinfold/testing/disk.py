"""Recording of file operations, and the disk states that a power loss could leave behind.

`RecordingFiles` is the real `Files` with a log. `crash_images` replays the log with the minimal
guarantees of a file system: data is durable after an fsync of its file, and names after an fsync of
their folder. Before that, a change may or may not have reached the disk.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from attrs import define, field

from pinfold.backends.tier import TierIo
from pinfold.backends.tiers.files import Files


@define(frozen=True)
class FileOperation:
    """One logged file operation.

    `kind` is create, write, sync, rename, sync_directory, remove, or mark (a label that the test
    added to the log).
    """

    kind: str
    name: str = ""
    new_name: str = ""
    offset: int = 0
    size: int = 0
    data: bytes = b""


class RecordingFiles(Files):
    """A `Files` that logs every change after making it."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.log: list[FileOperation] = []

    def mark(self, text: str) -> None:
        """Add the label `text` to the log, for example to note that a write was acknowledged.

        Each crash image lists the labels that were logged before its crash.
        """
        self.log.append(FileOperation("mark", text))

    def create(self, name: str, size: int) -> None:
        super().create(name, size)
        self.log.append(FileOperation("create", name, size=size))

    def write(self, name: str, offset: int, buffers: Sequence[memoryview]) -> None:
        super().write(name, offset, buffers)
        self.log.append(FileOperation("write", name, offset=offset, data=b"".join(buffers)))

    def sync(self, name: str) -> None:
        super().sync(name)
        self.log.append(FileOperation("sync", name))

    def rename(self, old: str, new: str) -> None:
        super().rename(old, new)
        self.log.append(FileOperation("rename", old, new))

    def sync_directory(self) -> None:
        super().sync_directory()
        self.log.append(FileOperation("sync_directory"))

    def remove(self, name: str) -> bool:
        existed = super().remove(name)
        if existed:
            self.log.append(FileOperation("remove", name))
        return existed


class FailingFiles(RecordingFiles):
    """A `RecordingFiles` whose reads raise TierIo while `failing` is set."""

    failing = False

    @contextmanager
    def opened(self, name: str) -> Iterator[Callable[[int, int], bytes | memoryview]]:
        if self.failing:
            raise TierIo(f"reading {name}: disk failure (injected fault)")
        with super().opened(name) as read:
            yield read


@define(frozen=True)
class CrashImage:
    """A possible disk state after a power failure.

    `files` has the contents by file name, `marks` the labels that the test logged before the
    failure, and `story` describes the point and kind of failure.
    """

    files: dict[str, bytes]
    marks: tuple[str, ...]
    story: str

    def write_to(self, directory: Path) -> None:
        """Write the image to the new folder `directory`."""
        directory.mkdir()
        for name, content in self.files.items():
            (directory / name).write_bytes(content)


@define(eq=False)
class _SimulatedFile:
    current: bytearray
    durable: bytearray

    def half_written_content(self) -> bytes:
        """Return the content if only the first half of the unsynced bytes reached the disk."""
        durable = self.durable.ljust(len(self.current), b"\0")  # the file may have grown
        changed = [
            i for i, (new, old) in enumerate(zip(self.current, durable, strict=True)) if new != old
        ]
        middle = changed[len(changed) // 2] if changed else 0
        return bytes(self.current[:middle] + self.durable[middle:])


@define(eq=False)
class _SimulatedDisk:
    names: dict[str, _SimulatedFile] = field(factory=dict)
    durable_names: dict[str, _SimulatedFile] = field(factory=dict)
    marks: tuple[str, ...] = ()

    def apply(self, operation: FileOperation) -> None:
        name = operation.name
        match operation.kind:
            case "create":
                self.names[name] = _SimulatedFile(
                    bytearray(operation.size), bytearray(operation.size)
                )
            case "write":
                end = operation.offset + len(operation.data)
                self.names[name].current[operation.offset : end] = operation.data
            case "sync":
                self.names[name].durable[:] = self.names[name].current
            case "rename":
                self.names[operation.new_name] = self.names.pop(name)
            case "sync_directory":
                self.durable_names = dict(self.names)
            case "remove":
                self.names.pop(name, None)
            case _:
                self.marks = (*self.marks, name)

    def make_crash_images(self, description: str) -> Iterator[CrashImage]:
        for name_state, names in (("old names", self.durable_names), ("new names", self.names)):
            for data_state in ("synced bytes", "all bytes", "torn bytes"):
                files = {}
                for name, file in sorted(names.items()):
                    content = {"synced bytes": file.durable, "all bytes": file.current}.get(
                        data_state
                    )
                    files[name] = file.half_written_content() if content is None else bytes(content)
                yield CrashImage(files, self.marks, f"{description}; {name_state}, {data_state}")


def crash_images(log: Sequence[FileOperation]) -> Iterator[CrashImage]:
    """Yield each distinct disk state that a power loss could leave after any operation in `log`.

    File names are either as of the last folder sync, or up to date. File contents are as of the
    last file sync, up to date, or half written.
    """
    disk = _SimulatedDisk()
    seen: set[tuple[object, ...]] = set()
    for number, operation in enumerate(log):
        disk.apply(operation)
        for image in disk.make_crash_images(
            f"after step {number} ({operation.kind} {operation.name})"
        ):
            key = (tuple(sorted(image.files.items())), image.marks)
            if key not in seen:
                seen.add(key)
                yield image
