"""Waiting for a condition, in place of sleeping."""

import time
from collections.abc import Callable
from typing import TypeVar

#: Seconds that any step may take on a busy machine.
TIMEOUT = 120

T = TypeVar("T")


def wait_until(
    what: str,
    probe: Callable[[], T],
    timeout: float = TIMEOUT,
    *,
    accept: Callable[[T], object] = bool,
    retry_on: type[Exception] | tuple[type[Exception], ...] = (),
    interval: float = 0.05,
) -> T:
    """Calls `probe` until `accept` is true of its value, and returns that value.

    A timeout fails the test with the last value or error. Put a comparison in `accept` rather than in `probe`, so that
    the failure shows more than `False`.

    An error of a type in `retry_on` means "not yet". Any other error ends the wait at once, so a probe can assert that
    waiting still makes sense.
    """
    deadline = time.monotonic() + timeout
    while True:
        error = None
        try:
            value = probe()
        except retry_on as raised:
            error = raised
        else:
            if accept(value):
                return value

        if time.monotonic() >= deadline:
            last = f"value: {value!r}" if error is None else f"error: {error!r}"
            raise AssertionError(f"timed out after {timeout} s waiting until {what}; last {last}") from error
        time.sleep(interval)
