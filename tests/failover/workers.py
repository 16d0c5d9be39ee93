"""The clients' threads."""

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

MAX_THREADS = 200


class Workers:
    """Leaving the `with` block ends the threads. An error in one of them fails the test."""

    def __init__(self) -> None:
        self._stopping = threading.Event()
        self._pool = ThreadPoolExecutor(MAX_THREADS)
        self._futures: list[Future[None]] = []

    def start(self, function: Callable[..., None], *arguments: Any) -> None:
        if not self._stopping.is_set():
            self._futures.append(self._pool.submit(function, *arguments))

    def pause(self, seconds: float) -> bool:
        """Limits a client's rate. Returns whether it should continue."""
        return not self._stopping.wait(seconds)

    def raise_errors(self) -> None:
        for future in self._futures[:]:
            if future.done():
                future.result()

    def __enter__(self) -> "Workers":
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        self._pool.shutdown()
        self.raise_errors()
