"""Chunks of one length beside those that end where their content says (FastCDC): room and processor time of backups.

The volume is an ext4 with files of this machine, and is backed up after each thing that happens to it.
"""

import os
import pathlib
import random
import shutil
import site
import tarfile
import time

import disks
import install
from goals import row

# FastCDC as the Rust crate `fastcdc` cuts.
PACKAGES = ("blake3==1.0.12", "pyfastcdc==0.3.1", "zstandard==0.26.0")
KIB = 1 << 10
SIZES = (64 * KIB, 256 * KIB, disks.MIB, 4 * disks.MIB)
PAGE = 4 * KIB


class Backups:
    """Of one way to cut. What is stored is as `control-plane/blocks/src/chunks/codec.rs` has it."""

    def __init__(self, cut):
        from blake3 import blake3
        from zstandard import ZstdCompressor
        self.cut, self.hash, self.compress = cut, blake3, ZstdCompressor(level=1).compress
        self.names, self.zeros = set(), {}

    def is_new(self, name, length):
        """Zeros are not stored."""
        if length not in self.zeros:
            self.zeros[length] = self.hash(bytes(length)).digest()
        return name not in self.names and name != self.zeros[length]

    def add(self, disk):
        """What comes to the store."""
        stored, before, begun = 0, len(self.names), time.process_time()
        for chunk in self.cut(disk):
            name = self.hash(chunk).digest()
            if self.is_new(name, len(chunk)):
                self.names.add(name)
                packed = len(self.compress(chunk))
                stored += packed if packed <= len(chunk) // 8 * 7 else len(chunk)
        return {"stored_mib": stored / disks.MIB, "chunks": len(self.names) - before,
                "cpu_seconds": time.process_time() - begun}


def fixed(size):
    return lambda disk: (disk[at:at + size] for at in range(0, len(disk), size))


def defined(size):
    """As long as the others on average: FastCDC makes them longer than it is told, since it skips the first quarter."""
    from pyfastcdc import FastCDC
    return lambda disk: (chunk.data for chunk in FastCDC(size * 3 // 4, normalized_chunking=2).cut_buf(disk))


def files_here(largest):
    """Those of this machine's programs, always in the same order."""
    found = sorted(path for root in ("/usr/lib", "/usr/share") for path in pathlib.Path(root).rglob("*")
                   if path.is_file() and not path.is_symlink() and os.access(path, os.R_OK))
    random.Random(1).shuffle(found)
    return (path for path in found if 0 < path.stat().st_size <= largest)


def take(files, size):
    """The next ones, of so many bytes together."""
    taken = []
    for path in files:
        taken.append(path)
        size -= path.stat().st_size
        if size <= 0:
            return taken
    raise OSError("this machine has too few files for such a disk: name a smaller --size")


def archive(path, members):
    with tarfile.open(path, "w") as file:
        for member in members:
            file.add(member)


class Disk:
    """An ext4 that is changed without being mounted."""

    def __init__(self, folder, mib):
        self.path, self.root, self.new = folder / "disk.raw", folder / "root", folder / "new"
        # A larger file would be most of a small disk.
        self.mib, self.files, self.random = mib, files_here(mib * disks.MIB // 16), random.Random(2)
        self.kept = take(self.files, mib * disks.MIB * 4 // 10)
        self.members = take(self.files, mib * disks.MIB // 4)
        for number, path in enumerate(self.kept):
            copy = self.root / self.place(number)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(path, copy)
        archive(self.root / "archive", self.members)

    def place(self, number):
        return f"{number // 100}/{number}"

    def make(self):
        self.path.unlink(missing_ok=True)
        install.output_of("mke2fs", "-q", "-t", "ext4", "-b", PAGE, "-d", self.root, self.path, f"{self.mib}M")

    def change(self, *commands):
        """By debugfs, which does not say whether all went well: the file system does."""
        script = self.path.with_suffix(".debugfs")
        script.write_text("\n".join(commands) + "\n")
        said = install.output_of("debugfs", "-w", "-f", script, self.path)
        install.output_of("e2fsck", "-fn", self.path)
        return said

    def replace_files(self):
        """A percent of them: some go, some become others, some are written again with a line more."""
        commands = []
        for turn, number in enumerate(self.random.sample(range(len(self.kept)), len(self.kept) // 100)):
            commands += [f"cd /{number // 100}", f"rm {number}"]
            source = next(self.files) if turn % 3 == 1 else self.new / str(number)
            if turn % 3 == 2:
                self.new.mkdir(exist_ok=True)
                content = self.kept[number].read_bytes()
                middle = len(content) // 2
                source.write_bytes(content[:middle] + b"one line more\n" + content[middle:])
            if turn % 3:
                commands.append(f'write "{source}" {number}')
        self.change(*commands)

    def write_pages(self):
        """As a database does, here and there in a large file."""
        # The first one can be the list of the others.
        _, *blocks = (int(word) for word in self.change("blocks /archive").split() if word.isdigit())
        with self.path.open("r+b") as file:
            for block in self.random.sample(blocks, 100):
                file.seek(block * PAGE)
                file.write(self.random.randbytes(PAGE))

    def shift_archive(self):
        """The same members after a new one."""
        shifted = self.path.with_suffix(".tar")
        archive(shifted, [next(self.files), *self.members])
        self.change("rm /archive", f"write {shifted} archive")

    def shift_all(self):
        """Another disk of the same files, with one more before them: the best case for cutting by content."""
        shutil.copyfile(next(self.files), self.root / "0/00")
        self.make()


STEPS = {
    "first": Disk.make,
    "1% of files replaced": Disk.replace_files,
    "100 pages written": Disk.write_pages,
    "archive shifted": Disk.shift_archive,
    "all files shifted": Disk.shift_all,
}


def measure(given, folder):
    """All ways see the same disk, one after the other."""
    install.packages("e2fsprogs")
    binaries = install.venv("chunking", *PACKAGES)
    site.addsitedir(str(next(binaries.parent.glob("lib/python*/site-packages"))))
    ways = {size // KIB: {"fixed": Backups(fixed(size)), "defined": Backups(defined(size))} for size in SIZES}
    disk, steps = Disk(folder, given.size), {}
    for step, happens in STEPS.items():
        happens(disk)
        content = memoryview(disk.path.read_bytes())
        steps[step] = {kib: {name: way.add(content) for name, way in pair.items()} for kib, pair in ways.items()}
    return {"mib": given.size, "steps": steps}


def rows(figures):
    shown, steps = [], figures["steps"]
    for key, unit, some in (("stored_mib", "MiB stored", steps), ("chunks", "chunks", ["first"]),
                            ("cpu_seconds", "CPU s", ["first", "100 pages written"])):
        for step in some:
            for kib, pair in steps[step].items():
                beside = ("FastCDC", pair["defined"][key])
                shown.append(row(f"{step}, {kib} KiB: {unit}", pair["fixed"][key], beside))
    return shown
