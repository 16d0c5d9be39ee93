"""Writers of numbered, flushed records on volumes, and rivals that keep taking each volume to another machine."""

import contextlib
import itertools
import random
from pathlib import Path
from typing import Any

from framework import wait_until

from . import nbd
from .apis import Apis, successful
from .cloud import TIMEOUT
from .history import Action, History, Kind, Outcome
from .machine import Machine
from .workers import Workers

RECORD_BYTES = 512
RECORDS_PER_READ = 2048
#: Seconds between a writer's records.
WRITE_SECONDS = 1
#: Seconds for which a rival leaves a working writer alone, and between its attempts if there is none.
TENURE_SECONDS = (10, 30)
RETRY_SECONDS = 3
#: An attach or a detach waits up to 45 seconds for the volume's node.
ATTACH_TIMEOUT = (2, 60)
#: Seconds after which a rival gives up its first read, and tries another machine.
READ_TIMEOUT = 30


class Volume:
    """A replaced writer is never told. It continues until its connection fails, as a guest on a lost host does."""

    def __init__(self, number: int, apis: Apis, history: History, machines: list[Machine]) -> None:
        self.name = name = f"volume-{number}"
        # The compute service asks for a private socket, and other clients do not. They are detached in different ways.
        self._wants_private_socket = number > 0
        self._apis = apis
        self._history = history
        self._machines = machines
        self._records = itertools.count()
        self._written = 0

        host = machines[0].address
        self._id = self._call(host, "POST", "/volumes", volume={"name": name, "size": 1})["volume"]["id"]
        wait_until(f"{name} is available", lambda: self._status(host), TIMEOUT, accept="available".__eq__, interval=0.5)

    def compete(self, workers: Workers, numbers: random.Random) -> None:
        """Starts one writer after another, each on a random machine."""
        pause = 0.0
        while workers.pause(pause):
            machine = numbers.choice(self._machines)
            if taken := self._take(machine):
                workers.start(self._write, workers, machine, *taken)
            pause = numbers.uniform(*TENURE_SECONDS) if taken else RETRY_SECONDS

    def audit(self) -> None:
        """Reads the volume once more, after the last writer has stopped."""
        first = self._machines[0]
        taken = wait_until(f"{self.name} is read", lambda: self._take(first), TIMEOUT, interval=RETRY_SECONDS)
        assert taken
        taken[1].close()

    def _take(self, machine: Machine) -> tuple[str, nbd.Disk] | None:
        """Attaches and reads the volume. The first attempt must be refused while another client has it."""
        if not self._responds(machine):
            return None

        attachment = self._attach(machine)
        if not attachment:
            with contextlib.suppress(OSError):
                self._detach_all(machine)
                attachment = self._attach(machine)
        if not attachment:
            return None

        with self._history.record(Kind.VOLUME, Action.READ, self.name, machine.name) as read:
            read.attachment = attachment["id"]
            connection = attachment["connection_info"]
            disk = nbd.Disk(machine, Path(connection["socket"]), connection["export"], READ_TIMEOUT)
            with contextlib.ExitStack() as on_error:
                on_error.callback(disk.close)
                read.records = self._intact_records(disk)
                on_error.pop_all()
            read.outcome = Outcome.OK
        return (attachment["id"], disk) if read.is_ok else None

    def _responds(self, machine: Machine) -> bool:
        """A paused machine would otherwise hold the only rival for minutes."""
        try:
            return self._apis.volume(machine.address, "GET", f"/volumes/{self._id}").ok
        except OSError:
            return False

    def _attach(self, machine: Machine) -> Any:
        with self._history.record(Kind.VOLUME, Action.ATTACH, self.name, machine.name) as attach:
            connector = {"host": machine.name, "private_socket": self._wants_private_socket}
            request = {"volume_uuid": self._id, "connector": connector}
            attachment = self._call(machine.address, "POST", "/attachments", attachment=request)["attachment"]
            attach.attachment = attachment["id"]
            attach.outcome = Outcome.OK
        if not attach.is_ok:
            return None

        with contextlib.suppress(OSError):
            self._call(machine.address, "POST", f"/attachments/{attachment['id']}/action", **{"os-complete": None})
        return attachment

    def _detach_all(self, machine: Machine) -> None:
        for attachment in self._call(machine.address, "GET", f"/attachments?volume_id={self._id}")["attachments"]:
            with self._history.record(Kind.VOLUME, Action.DETACH, self.name, machine.name) as detach:
                detach.attachment = attachment["id"]
                self._call(machine.address, "DELETE", f"/attachments/{attachment['id']}")
                detach.outcome = Outcome.OK

    def _write(self, workers: Workers, machine: Machine, attachment: str, disk: nbd.Disk) -> None:
        # A writer outlasts a pause of its machine.
        disk.set_timeout(TIMEOUT)
        with contextlib.closing(disk):
            while True:
                number = next(self._records)
                self._written = max(self._written, number + 1)
                with self._history.record(Kind.VOLUME, Action.FLUSH, self.name, machine.name) as flush:
                    flush.attachment = attachment
                    flush.records = [(number, number + 1)]
                    disk.write(number * RECORD_BYTES, self._record(number))
                    disk.flush()
                    flush.outcome = Outcome.OK
                if not flush.is_ok or not workers.pause(WRITE_SECONDS):
                    return

    def _intact_records(self, disk: nbd.Disk) -> list[tuple[int, int]]:
        ranges: list[tuple[int, int]] = []
        for first in range(0, self._written, RECORDS_PER_READ):
            data = disk.read(first * RECORD_BYTES, RECORDS_PER_READ * RECORD_BYTES)
            for number in range(first, first + RECORDS_PER_READ):
                if data.startswith(self._record(number), (number - first) * RECORD_BYTES):
                    start = ranges.pop()[0] if ranges and ranges[-1][1] == number else number
                    ranges.append((start, number + 1))
        return ranges

    def _record(self, number: int) -> bytes:
        return (f"{self.name} {number};" * RECORD_BYTES).encode()[:RECORD_BYTES]

    def _status(self, host: str) -> str:
        return str(self._call(host, "GET", f"/volumes/{self._id}")["volume"]["status"])

    def _call(self, host: str, method: str, path: str, **body: object) -> Any:
        response = successful(self._apis.volume(host, method, path, json=body or None, timeout=ATTACH_TIMEOUT))
        return response.json() if response.content else None
