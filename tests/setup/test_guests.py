"""A real guest in a cloud that `kodiak setup` has created."""

import time
from pathlib import Path

from failover.machine import Lan
from framework import wait_until
from guests import BOOT_TIMEOUT, GuestCloud


def test_a_guest_of_the_first_machine_returns_on_another_with_its_data(lan: Lan, tmp_path: Path) -> None:
    cloud = GuestCloud(lan, tmp_path)
    wait_until("a login", lambda: cloud.ssh("echo kept >/note && sync && echo done"), retry_on=AssertionError)
    boot = cloud.ssh("cat /proc/sys/kernel/random/boot_id")

    began = time.monotonic()
    cloud.machines[0].power_off()
    wait_until("the guest answers again", cloud.answers, BOOT_TIMEOUT, interval=0.5)
    print(f"ssh on the same floating IP after {time.monotonic() - began:.0f} s")

    assert wait_until("a login", lambda: cloud.ssh("cat /note"), retry_on=AssertionError, interval=1) == "kept\n"
    assert cloud.ssh("cat /proc/sys/kernel/random/boot_id") != boot
