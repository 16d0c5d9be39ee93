"""The probes of fairness.py: quiet clients that send one small request at a time, and pause after each."""

import abc
import contextlib
import http.client
import multiprocessing
import os
import random
import socket
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from multiprocessing.connection import Connection

from driver import LoadFailed
from loads import KIB, MIB
from nbd_volume import Volume
from signed import RequestFailed, S3Endpoint

TITLES = {"put": "PUT 4 KiB", "get": "GET 4 KiB", "flush": "Flushed write"}
BUCKET = "quiet"
SIZE = 4 * KIB


@dataclass
class Latencies:
    # Of the requests that succeeded.
    milliseconds: list[float] = field(default_factory=list)
    errors: dict[str, int] = field(default_factory=dict)


class Probe(abc.ABC):
    def __init__(self, name: str, pause: float) -> None:
        self.name = name
        self.pause = pause

    @abc.abstractmethod
    def request(self) -> float:
        """Returns the latency in seconds."""

    def warm_up(self) -> None:
        """Keeps one-time work out of the samples, such as the fold at a volume's first flush."""
        for _ in range(3):
            self.request()

    def sample(self, start: float, seconds: float, results: Connection) -> None:
        milliseconds = []
        errors: Counter[str] = Counter()
        time.sleep(max(0, start - time.monotonic()))
        while time.monotonic() < start + seconds:
            try:
                milliseconds.append(self.request() * 1000)
            except RequestFailed as error:
                errors[str(error)] += 1
            except OSError as error:
                errors[type(error).__name__] += 1
                break
            time.sleep(self.pause)
        results.send(Latencies(milliseconds, dict(errors)))


class ObjectProbe(Probe):
    """Writes new keys or reads one object, on a persistent connection."""

    def __init__(self, name: str, pause: float, s3: S3Endpoint) -> None:
        super().__init__(name, pause)
        self.s3 = s3
        self.body = os.urandom(SIZE)
        self.connection = http.client.HTTPConnection(s3.host, timeout=60)
        s3.request("PUT", f"/{BUCKET}/{name}", self.body)

    def warm_up(self) -> None:
        # The store may have closed the connection since the last turn.
        self.connection.close()
        super().warm_up()

    def request(self) -> float:
        if self.name == "get":
            return self.exchange("GET", f"/{BUCKET}/get", body=b"", expected=self.body)
        return self.exchange("PUT", f"/{BUCKET}/{time.monotonic_ns()}", self.body, expected=b"")

    def exchange(self, method: str, target: str, body: bytes, expected: bytes) -> float:
        headers = self.s3.signed_headers(method, target, body) | {"content-length": str(len(body))}
        lines = [f"{method} {target} HTTP/1.1", *map(": ".join, headers.items()), "", ""]
        # One write: http.client would send the body separately, and the store would wake twice.
        message = "\r\n".join(lines).encode() + body

        begun = time.perf_counter()
        self.connection.send(message)
        self.connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
        with http.client.HTTPResponse(self.connection.sock) as response:
            response.begin()
            received = response.read()
        latency = time.perf_counter() - begun

        if response.status != 200:
            self.connection.close()
            raise RequestFailed(str(response.status))
        if received != expected:
            raise RequestFailed("corrupt")
        return latency


class FlushProbe(Probe):
    """Writes a random block of a volume, and then flushes."""

    def __init__(self, pause: float, volume: Volume) -> None:
        super().__init__("flush", pause)
        self.volume = volume

    def request(self) -> float:
        # A small area keeps the folds short, which can run during another store's turn.
        offset = random.randrange(0, 4 * MIB, SIZE)
        block = os.urandom(SIZE)
        begun = time.perf_counter()
        self.volume.write(offset, block)
        self.volume.flush()
        return time.perf_counter() - begun


def measure(probes: Sequence[Probe], start: float, seconds: float) -> dict[str, Latencies]:
    """Runs each probe in a process of its own, which inherits its connection. `start` is a monotonic time."""
    context = multiprocessing.get_context("fork")
    with contextlib.ExitStack() as stack:
        receivers = {}
        for probe in probes:
            receiver, sender = context.Pipe(duplex=False)
            receivers[probe.name] = stack.enter_context(receiver)
            process = context.Process(target=probe.sample, args=(start, seconds, sender))
            with sender:
                process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
        try:
            return {name: receiver.recv() for name, receiver in receivers.items()}
        except EOFError:
            raise LoadFailed("a probe exited without a result") from None
