"""The time of a cloud's nodes, through libfaketime."""

import glob
import time
from pathlib import Path

[LIBRARY] = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
DAY = 24 * 3600


class Clock:
    """A clock that is ahead of the real one."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self.set(0)

    def set(self, day: int) -> None:
        """Call it while the nodes are stopped. A running one would make up for every tick of its timers."""
        self._seconds = 0
        self.advance(day * DAY)

    def advance(self, seconds: int) -> None:
        self._seconds += seconds
        draft = self._file.with_suffix(".new")
        draft.write_text(f"+{self._seconds}")
        draft.replace(self._file)

    def now(self) -> float:
        return time.time() + self._seconds

    def shifted(self) -> dict[str, str]:
        """The variables of a process that starts at this time, and does not follow `advance`."""
        return {
            "LD_PRELOAD": LIBRARY,
            "NO_FAKE_STAT": "1",
            "FAKETIME": f"+{self._seconds}",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        }

    def following(self) -> dict[str, str]:
        """The variables of a process whose uptime also follows `advance`, so that its timers become due at once.

        libfaketime does not translate the deadline of a futex, so threads that wait on one do not wake by themselves.
        Those are the threads for compaction and for watching the disks.
        """
        return {
            "LD_PRELOAD": LIBRARY,
            "NO_FAKE_STAT": "1",
            "FAKETIME_TIMESTAMP_FILE": str(self._file),
            "FAKETIME_DONT_FAKE_MONOTONIC": "0",
            # Otherwise the nodes of a cluster would jump at different times.
            "FAKETIME_NO_CACHE": "1",
        }
