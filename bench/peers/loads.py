"""The loads of the benchmark, grouped into the scenarios that share one server and its objects."""

import enum
import re
from dataclasses import dataclass, replace

KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30
CONCURRENCY = {4 * KIB: 64, 64 * KIB: 32, 512 * KIB: 16, MIB: 16, 8 * MIB: 8, 64 * MIB: 4, GIB: 1}
SMALL_AND_LARGE = (4 * KIB, 8 * MIB)
CLUSTER_SIZES = (4 * KIB, MIB, 64 * MIB)
DEFAULT_SIZES = (4 * KIB, 8 * MIB, 64 * MIB)
DEFAULT_NAMES = ("put", "first-get", "get", "fresh-get", "put-serial", "list", "mixed")
RANGE_SIZE = MIB
PART_SIZE = 8 * MIB
PAGE_SIZE = 1000
MIX = "get=45,head=30,put=15,delete=10"


class Operation(enum.Enum):
    PUT = "put"
    FIRST_GET = "first-get"
    FRESH_GET = "fresh-get"
    GET = "get"
    RANGE = "range"
    MULTIPART = "multipart"
    LIST = "list"
    DELETE = "delete"
    MIXED = "mixed"


class Part(enum.StrEnum):
    """The sections of a run, in their order."""

    BASIC = "basic"
    ENCRYPTED = "encrypted"
    REPLICATED = "replicated"
    ERASURE = "erasure"
    CLIENTS = "clients"


THREE_NODES = (Part.REPLICATED, Part.ERASURE)
SWEEP = (Operation.PUT, Operation.FIRST_GET, Operation.GET)
READS = (Operation.FIRST_GET, Operation.GET, Operation.RANGE)


@dataclass(frozen=True)
class Load:
    operation: Operation
    size: int
    concurrency: int
    https: bool = False
    crc32: bool = False
    part: Part = Part.BASIC

    @property
    def name(self) -> str:
        """The name in `--loads` and in peers.json."""
        if self.part is not Part.BASIC:
            return f"{self.operation.value}-{self.part}"
        if self == SERIAL_PUT:
            return "put-serial"
        return self.operation.value + ("-https" if self.https else "") + ("-crc32" if self.crc32 else "")

    @property
    def is_sweep(self) -> bool:
        return self in sweep(self.size)

    @property
    def counts_bytes(self) -> bool:
        """Whether tables show the rate in MiB/s instead of operations per second."""
        return self.size >= 512 * KIB

    @property
    def title(self) -> str:
        size = show_size(self.size)
        title = {
            Operation.PUT: f"PUT {size}",
            Operation.FIRST_GET: f"First GET {size}",
            Operation.FRESH_GET: f"GET {size}, just written",
            Operation.GET: f"Cached GET {size}",
            Operation.RANGE: f"Ranged GET, {show_size(RANGE_SIZE)} of {size}",
            Operation.MULTIPART: f"Multipart {size}, {show_size(PART_SIZE)} parts",
            Operation.LIST: f"List {PAGE_SIZE:,} keys",
            Operation.DELETE: f"DELETE {size}",
            Operation.MIXED: f"Mixed {size}",
        }[self.operation]
        if self.part is not Part.BASIC:
            return f"{title}, {self.part}"
        if self == SERIAL_PUT:
            return f"{title}, one client"
        return title + (", HTTPS" if self.https else "") + (", CRC32" if self.crc32 else "")


SERIAL_PUT = Load(Operation.PUT, 4 * KIB, 1)


@dataclass(frozen=True)
class Scenario:
    """Loads that run in order on a newly started, empty store."""

    loads: tuple[Load, ...]
    cluster: bool = False

    @property
    def https(self) -> bool:
        return self.loads[0].https

    @property
    def part(self) -> Part:
        return self.loads[0].part


def show_size(size: int) -> str:
    unit, name = next(pair for pair in ((GIB, "GiB"), (MIB, "MiB"), (KIB, "KiB"), (1, "B")) if size % pair[0] == 0)
    return f"{size // unit} {name}"


def parse_size(text: str) -> int:
    """Accepts the sizes of the sweep, as `8MiB` or `8M`."""
    for size in CONCURRENCY:
        if re.fullmatch(show_size(size).replace(" ", "").replace("iB", "(iB)?"), text, re.IGNORECASE):
            return size
    raise ValueError(f"unknown size {text!r}; choose from {','.join(map(show_size, CONCURRENCY)).replace(' ', '')}")


def sweep(size: int) -> tuple[Load, ...]:
    return tuple(Load(operation, size, CONCURRENCY[size]) for operation in SWEEP)


def put_and_get(https: bool, crc32: bool) -> tuple[Load, ...]:
    operations = (Operation.PUT, Operation.GET)
    return tuple(Load(one, size, CONCURRENCY[size], https, crc32) for size in SMALL_AND_LARGE for one in operations)


def scenarios() -> list[Scenario]:
    further = {
        4 * KIB: (SERIAL_PUT, Load(Operation.LIST, 4 * KIB, 1), Load(Operation.MIXED, 4 * KIB, 64),
                  Load(Operation.DELETE, 4 * KIB, 64)),
        64 * KIB: (Load(Operation.MIXED, 64 * KIB, 32),),
        8 * MIB: (Load(Operation.FRESH_GET, 8 * MIB, 8), Load(Operation.MIXED, 8 * MIB, 8)),
        64 * MIB: (Load(Operation.FRESH_GET, 64 * MIB, 4), Load(Operation.RANGE, 64 * MIB, 8),
                   Load(Operation.MULTIPART, 64 * MIB, 4)),
    }
    # A GET is the same request with either way of uploading the checksum, so it is measured only once.
    trailers = tuple(load for load in put_and_get(https=True, crc32=True) if load.operation is Operation.PUT)
    return [
        *(Scenario(sweep(size) + further.get(size, ())) for size in CONCURRENCY),
        Scenario(put_and_get(https=False, crc32=True)),
        Scenario(put_and_get(https=True, crc32=False) + trailers),
        Scenario(tuple(load for size in CLUSTER_SIZES for load in sweep(size)), cluster=True),
        Scenario(tuple(replace(load, part=Part.ENCRYPTED) for load in put_and_get(https=True, crc32=False))),
        Scenario(tuple(replace(load, part=Part.REPLICATED) for load in put_and_get(https=False, crc32=False))),
        Scenario(tuple(Load(operation, size, CONCURRENCY[size], part=Part.ERASURE)
                       for size in DEFAULT_SIZES for operation in (Operation.PUT, Operation.GET))),
    ]


def names() -> list[str]:
    return list(dict.fromkeys(load.name for scenario in scenarios() for load in scenario.loads))


def default_names() -> list[str]:
    return [*DEFAULT_NAMES, *(load.name for one in scenarios() if one.part is not Part.BASIC for load in one.loads)]


def select(load_names: list[str], sizes: list[int]) -> list[Scenario]:
    """The scenarios, reduced to these loads and sizes."""
    reduced = (
        replace(scenario, loads=tuple(one for one in scenario.loads if one.name in load_names and one.size in sizes))
        for scenario in scenarios()
    )
    return [scenario for scenario in reduced if scenario.loads]
