"""What the clients saw and what the trial did. Times are seconds on one monotonic clock."""

import contextlib
import dataclasses
import json
import math
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

#: The name of the cloud's one address, where a machine's name can stand.
ADDRESS = "address"


class Kind(StrEnum):
    OBJECT = "object"
    RESOURCE = "resource"
    TOKEN = "token"
    VOLUME = "volume"


class Action(StrEnum):
    CREATE = "create"
    DELETE = "delete"
    READ = "read"
    ATTACH = "attach"
    DETACH = "detach"
    #: A write and a flush of one record.
    FLUSH = "flush"


class Outcome(StrEnum):
    OK = "ok"
    ABSENT = "absent"
    #: A read returned other content than was written.
    CORRUPT = "corrupt"
    #: An error or no response. A change may still take effect, at any later time.
    UNKNOWN = "unknown"


@dataclass
class Operation:
    """One request. An object, resource or token is created once, and gets at most one delete request."""

    kind: Kind
    action: Action
    item: str
    #: The machine that received the request, or ADDRESS.
    via: str
    began: float
    ended: float = math.inf
    outcome: Outcome = Outcome.UNKNOWN
    error: str = ""
    #: Of a volume: which attachment this is or uses.
    attachment: str = ""
    #: Of a volume: the records that were flushed or found, as half-open ranges.
    records: list[tuple[int, int]] = field(default_factory=list)

    @property
    def is_ok(self) -> bool:
        return self.outcome == Outcome.OK

    def __str__(self) -> str:
        return f"{self.action} via {self.via} at {self.began:.2f}-{self.ended:.2f}"


@dataclass(frozen=True)
class Service:
    """An acknowledged change of one kind. `via` and `item` narrow it, unless they are empty."""

    kind: Kind
    via: tuple[str, ...] = ()
    item: str = ""

    def __str__(self) -> str:
        return f"{self.kind} {self.item or 'changes'} via {' or '.join(self.via) or 'any machine'}"


@dataclass(frozen=True)
class Census:
    """The highly available servers, as the machines that are alive see them."""

    #: The machine on which each server's guest runs, or "".
    hosts: dict[str, str]
    #: The number of guests that each live machine runs, by its own count. It is `None` if the machine did not say.
    guests: dict[str, int | None]


@dataclass
class Round:
    """One fault. It begins after `status` and `may-stop` have both allowed its machine to fail."""

    number: int
    fault: str
    machine: str
    began: float
    #: What must work while the fault lasts, in requests that begin after `settled` and end before `healed`.
    promised: list[Service] = field(default_factory=list)
    settled: float = math.inf
    #: How many more nodes `status` allowed to fail while this machine was gone, if it was asked and answered.
    spare_nodes: int | None = None
    #: The servers on the other machines while this one was gone, if they were counted.
    servers_without: Census | None = None
    healed: float = math.inf
    #: What must work again, in requests between `healed` and `ended`.
    restored: list[Service] = field(default_factory=list)
    servers_after: Census | None = None
    #: Why `status` or `may-stop` did not allow a failure again. It is empty if they did.
    objection: str = ""
    ended: float = math.inf

    def __str__(self) -> str:
        return f"fault {self.number} ({self.fault}, {self.machine}, at {self.began:.0f})"


class History:
    """Threads append to it at the start of a request, so requests in flight are part of it."""

    def __init__(self) -> None:
        self.operations: list[Operation] = []
        self.rounds: list[Round] = []
        self._origin = time.monotonic()
        self._wall_origin = time.time()

    def now(self) -> float:
        return time.monotonic() - self._origin

    @contextlib.contextmanager
    def record(self, kind: Kind, action: Action, item: str, via: str) -> Iterator[Operation]:
        """The block sets the outcome. An `OSError`, which includes those of HTTP clients, leaves it unknown."""
        operation = Operation(kind, action, item, via, self.now())
        self.operations.append(operation)
        try:
            yield operation
        except OSError as error:
            operation.error = repr(error)[:300]
        finally:
            operation.ended = self.now()

    def snapshot(self) -> list[Operation]:
        """The operations, with those in flight as unknown. Later responses do not change it."""
        now = self.now()
        in_flight = {"ended": math.inf, "outcome": Outcome.UNKNOWN}
        return [it if it.ended < now else dataclasses.replace(it, **in_flight) for it in self.operations[:]]

    def save(self, file: Path) -> None:
        """Writes one JSON object a line. `utc` finds the place in the machines' logs."""
        events: list[Operation | Round] = [*self.rounds, *self.snapshot()]
        with file.open("w") as output:
            for event in sorted(events, key=lambda it: it.began):
                utc = time.strftime("%T", time.gmtime(self._wall_origin + event.began))
                fields = {name: value for name, value in dataclasses.asdict(event).items() if value not in ("", [])}
                print(json.dumps({"utc": utc} | fields), file=output)
