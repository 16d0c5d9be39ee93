"""The mistakes, and the discovery of the files to which they apply."""

import re
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from clouds import Cloud, Cluster, Snapshot, copy_database
from framework import Node, run

MATCHES_NOTHING = "(?!)"


class Mistake:
    """The base class changes nothing."""

    def nodes(self, cloud: Cloud) -> list[Node]:
        """The nodes that may refuse to start."""
        return [cloud.victim]

    def make(self, cloud: Cloud) -> None:
        """Every node is stopped."""

    def undo(self, cloud: Cloud, has_failures: bool) -> None:
        """Every node is stopped. `has_failures` says whether the victim was down, or something was unreadable."""

    def subject(self) -> str:
        """A regular expression for the name of what is wrong, which a message must contain."""
        return MATCHES_NOTHING

    def may_change_keys(self) -> bool:
        """Whether it replaces the users in kodiak.toml. That is how an operator changes keys."""
        return False


@dataclass
class WrongFile(Mistake):
    """A file or folder of the victim's machine, such as `data/placement.key` or `d1/index`."""

    path: Path
    #: One of `CHANGES`.
    change: str

    def make(self, cloud: Cloud) -> None:
        target = cloud.victim.folder.parent / self.path
        if self.change == "damaged":
            target.write_bytes(flip_a_bit(target.read_bytes()))
        elif self.change == "emptied" and target.is_file():
            target.write_bytes(b"")
        elif self.change == "emptied":
            for child in target.iterdir():
                replace(child, None)
        else:
            replace(target, None if self.change == "missing" else donor(cloud, self.path, self.change))
        self._made = content(target)

    def undo(self, cloud: Cloud, has_failures: bool) -> None:
        target = cloud.victim.folder.parent / self.path
        original = victim_in(cloud, cloud.own.current) / self.path

        # If the node has rebuilt a file that it keeps changing, putting the original back would be a second mistake.
        keeps_changing = content(original) != content(victim_in(cloud, cloud.own.older) / self.path)
        # Without a restart between them, the two snapshots do not show the files that each start changes.
        keeps_changing |= not cloud.has_restarted
        # What a crash leaves behind, such as SQLite's log, is outdated after the next start.
        is_replaced = content(target) != self._made or cloud.has_crashed
        if keeps_changing and is_replaced and not has_failures:
            return

        # The node may have begun log segments meanwhile, with writes that it has acknowledged.
        if target.name == "volumes" and target.is_dir():
            for name in self._made if isinstance(self._made, dict) else []:
                replace(target / name, None)
            run("cp", "--archive", "--no-target-directory", original, target)
            return

        # SQLite would apply these to the restored file.
        for companion in target.parent.glob(f"{target.name}-*"):
            replace(companion, original.with_name(companion.name))
        replace(target, original)

    def subject(self) -> str:
        top = self.path.parts[0]
        # An operator repairs or replaces a disk as a whole, and restores SQLite's files together.
        return re.escape(self.path.name.removesuffix("-wal")) if top == "data" else rf"\b{top}\b"

    def may_change_keys(self) -> bool:
        return self.path == Path("data/kodiak.toml")


@dataclass
class WrongSetting(Mistake):
    """Replaces the first match of a regular expression in the victim's kodiak.toml."""

    key: str
    pattern: str
    replacement: str

    def make(self, cloud: Cloud) -> None:
        self._original = cloud.victim.config.read_text()
        edited = re.sub(self.pattern, self.replacement, self._original, count=1, flags=re.DOTALL)
        assert edited != self._original, f"kodiak.toml has no {self.pattern}"
        cloud.victim.config.write_text(edited)

    def undo(self, cloud: Cloud, has_failures: bool) -> None:
        cloud.victim.config.write_text(self._original)

    def subject(self) -> str:
        return rf"kodiak\.toml|{re.escape(self.key)}"


@dataclass
class WrongDatabase(Mistake):
    """Replaces the cluster's PostgreSQL database. SQLite's is one of the files."""

    #: `emptied`, `older` or `other-cloud`.
    change: str

    def nodes(self, cloud: Cloud) -> list[Node]:
        return cloud.nodes

    def make(self, cloud: Cloud) -> None:
        cloud.load_database(wrong_database(cloud, self.change))

    def undo(self, cloud: Cloud, has_failures: bool) -> None:
        cloud.load_database(cloud.own.current.database)

    def subject(self) -> str:
        return "database"


class WrongDatabaseUrl(WrongSetting):
    """Gives only the victim a wrong database."""

    def __init__(self, change: str) -> None:
        super().__init__("database", rf"/{Cluster.DATABASE}\?", "/mistakes_wrong?")
        self.change = change

    def make(self, cloud: Cloud) -> None:
        copy_database(wrong_database(cloud, self.change), "mistakes_wrong")
        super().make(cloud)


def wrong_database(cloud: Cloud, change: str) -> str:
    if change == "emptied":
        return "template0"
    return cloud.own.older.database if change == "older" else cloud.other.current.database


CHANGES = ("damaged", "emptied", "missing", "older", "other-node", "other-disk", "other-cloud")
#: A serial number or an ID in the name of a file.
SERIAL = re.compile(r"\b[0-9a-f]{8}[0-9a-f-]*\b|\d{3,}|^\d+$")


def discover(cloud: Cloud) -> Iterator[WrongFile]:
    """Each change that makes a difference, for one file of each kind in the data directory and on the first disk."""
    machine = victim_in(cloud, cloud.own.current)
    for path in one_of_each_kind(machine, cloud.tops):
        original = machine / path
        # A crash matters only to the files that the node was changing.
        if cloud.has_crashed and content(original) == content(victim_in(cloud, cloud.own.older) / path):
            continue
        for change in CHANGES:
            if change == "damaged":
                applies = original.is_file() and bool(content(original))
            elif change in ("emptied", "missing"):
                applies = change == "missing" or bool(content(original))
            else:
                source = donor(cloud, path, change)
                applies = source is not None and content(source) != content(original)
            if applies:
                yield WrongFile(path, change)


def kind(path: Path) -> str:
    """The path with `N` for each serial number or ID below its first folder, such as `d1/index/N.sst`."""
    top, *rest = path.parts
    return "/".join([top, *(SERIAL.sub("N", part) for part in rest)])


def one_of_each_kind(machine: Path, tops: tuple[str, ...]) -> list[Path]:
    """The largest of each kind, relative to `machine`."""
    found = [path for top in tops for path in [machine / top, *(machine / top).rglob("*")]]
    found = sorted((path for path in found if path.is_file() or path.is_dir()), key=lambda it: (it.stat().st_size, it))
    largest = {kind(path.relative_to(machine)): path.relative_to(machine) for path in found}
    return [largest[name] for name in sorted(largest)]


def donor(cloud: Cloud, path: Path, change: str) -> Path | None:
    """The file that takes the place of `path`: the one of the same name, or else of the same kind."""
    if change == "other-disk":
        if path.parts[0] != "d1" or cloud.disks == 1:
            return None
        machine = victim_in(cloud, cloud.own.current)
        path = Path("d2", *path.parts[1:])
    elif change == "other-node":
        machine = cloud.own.current.folder / "n1"
    else:
        machine = victim_in(cloud, cloud.own.older if change == "older" else cloud.other.current)

    if (machine / path).exists():
        return machine / path
    return next((machine / it for it in one_of_each_kind(machine, path.parts[:1]) if kind(it) == kind(path)), None)


def victim_in(cloud: Cloud, snapshot: Snapshot) -> Path:
    return snapshot.folder / f"n{cloud.machines}"


def content(path: Path) -> bytes | dict[str, object] | None:
    if path.is_dir():
        return {child.name: content(child) for child in path.iterdir()}
    return path.read_bytes() if path.is_file() else None


def replace(target: Path, source: Path | None) -> None:
    if target.is_dir():
        shutil.rmtree(target)
    target.unlink(missing_ok=True)
    if source and source.exists():
        target.parent.mkdir(parents=True, exist_ok=True)
        run("cp", "--archive", source, target)


def flip_a_bit(data: bytes) -> bytes:
    """Flips a bit near the middle. In a text it is that of a digit, because the file then still parses."""
    middle = len(data.rstrip(b"\0")) // 2
    digits = [match.start() for match in re.finditer(rb"\d", data)] if data.isascii() else []
    at = min(digits, key=lambda at: abs(at - middle), default=middle)
    return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]
