"""Keeps every core busy."""

import contextlib
import os
import subprocess
from collections.abc import Iterator

SPINNERS_PER_CORE = 4


@contextlib.contextmanager
def busy_cores() -> Iterator[None]:
    count = SPINNERS_PER_CORE * len(os.sched_getaffinity(0))
    spinners = [subprocess.Popen(["sh", "-c", "while :; do :; done"]) for _ in range(count)]
    try:
        yield
    finally:
        for spinner in spinners:
            spinner.kill()
            spinner.wait()
