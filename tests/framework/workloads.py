"""Two Swift workloads: `Ledger` knows what it must read back, and `Churn` keeps a cluster busy."""

import contextlib
import random
import threading
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor

import requests

from .api import Api
from .node import Node
from .wait import wait_until

#: Inline under every policy, inline only with replicas, and stored in blocks.
SIZES = (100, 20_000, 270_000)
KEYS = [f"key-{number}" for number in range(18)]
#: The weight of each kind of request in `Churn`.
MIX = {"overwrite": 20, "create": 6, "delete": 6, "large": 1, "slow": 1, "aborted": 1}


class Ledger:
    """A container, and the acknowledged content of each of its keys."""

    def __init__(self, node: Node, seed: int, container: str = "ledger") -> None:
        self.objects: dict[str, bytes] = {}
        self.last_acknowledged = time.monotonic()
        self._random = random.Random(seed)
        self._path = f"/{container}"
        node.swift()("PUT", self._path)

    def write(self, node: Node) -> None:
        """Deletes two keys, and creates or overwrites all others."""
        swift = node.swift()
        kept = self._random.sample(KEYS, len(KEYS) - 2)
        self.objects = {key: self._random.randbytes(SIZES[number % len(SIZES)]) for number, key in enumerate(kept)}

        def store(key: str) -> None:
            method, expected = ("PUT", {201}) if key in self.objects else ("DELETE", {204, 404})
            wait_until(
                f"{method} {key} succeeds",
                lambda: swift.send(method, f"{self._path}/{key}", data=self.objects.get(key)).status_code,
                accept=lambda status: status in expected,
            )

        # In parallel, because each write may wait for an unreachable node.
        with ThreadPoolExecutor(len(KEYS)) as pool:
            list(pool.map(store, KEYS))
        self.last_acknowledged = time.monotonic()

    def wait_for_age(self, seconds: float) -> None:
        """Waits until the last write is this old."""
        time.sleep(max(0, self.last_acknowledged + seconds - time.monotonic()))

    def unreadable(self, node: Node) -> dict[str, int]:
        """The status of each read that gets a server error. Wrong or outdated data fails the test."""
        swift = node.swift()
        with ThreadPoolExecutor(len(KEYS)) as pool:
            responses = list(pool.map(lambda key: swift.send("GET", f"{self._path}/{key}"), KEYS))

        failures = {}
        for key, response in zip(KEYS, responses, strict=True):
            if response.status_code >= 500:
                failures[key] = response.status_code
                continue
            content = None if response.status_code == 404 else response.content
            assert content == self.objects.get(key), f"GET {key} returned {response.status_code}, not the last write"

        listing = swift.send("GET", self._path)
        if listing.status_code >= 500:
            return failures | {"the listing": listing.status_code}
        assert listing.text.split() == sorted(self.objects), f"the listing is {listing.text.split()}"
        return failures


class Aborted(Exception):
    """Makes the client disconnect in the middle of a request body."""


class Churn:
    """One client for each node, which runs for the length of a `with` block. They share a few hot keys."""

    def __init__(
        self, nodes: Iterable[Node], seed: int, *, large: int, pause: float = 0, mix: Mapping[str, int] = MIX
    ) -> None:
        """`large` is the size of large, slow and aborted uploads. `pause` is the time between two requests."""
        self._clients = [node.swift() for node in nodes]
        self._seed = seed
        self._large = random.Random(seed).randbytes(large)
        self._pause = pause
        self._mix = mix
        self._stopped = threading.Event()
        self._pool = ThreadPoolExecutor(len(self._clients))
        self._completed: list[str] = []

    def __enter__(self) -> "Churn":
        self._clients[0]("PUT", "/churn")
        self._results = self._pool.map(self._run, range(len(self._clients)))
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._pool.shutdown()
        list(self._results)

    def completed(self) -> Counter[str]:
        """How many requests of each kind have gone as intended."""
        return Counter(self._completed.copy())

    def _run(self, number: int) -> None:
        draw = random.Random(f"{self._seed} {number}")
        while not self._stopped.wait(self._pause):
            [kind] = draw.choices(list(self._mix), list(self._mix.values()))
            with contextlib.suppress(requests.RequestException):
                if self._send(self._clients[number], kind, draw):
                    self._completed.append(kind)

    def _send(self, swift: Api, kind: str, draw: random.Random) -> bool:
        path = f"/churn/{draw.getrandbits(64) if kind == 'create' else draw.randrange(3)}"
        if kind == "delete":
            return swift.send("DELETE", path).ok
        if kind == "large":
            return swift.send("PUT", path, data=self._large).ok
        if kind in ("overwrite", "create"):
            return swift.send("PUT", path, data=draw.randbytes(draw.choice(SIZES[:2]))).ok

        try:
            return swift.send("PUT", path, data=self._interrupted_body(kind)).ok
        except Aborted:
            return True

    def _interrupted_body(self, kind: str) -> Iterator[bytes]:
        yield self._large
        if kind == "aborted":
            raise Aborted
        # Longer than the two seconds that `status` allows a write to reach every replica.
        self._stopped.wait(2.5)
        yield b"end"
