"""A real guest in a cloud that `kodiak setup` has created."""

import time
from pathlib import Path

import requests
from failover.machine import Lan, cut_power
from framework import wait_until
from guests import BOOT_TIMEOUT, GuestCloud, Session, Writer
from reboots import Traffic, reboot_in_turn
from site_machines import boot_cloud_member, wait_until_protected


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


def test_every_server_runs_again_after_all_machines_lose_power(lan: Lan, tmp_path: Path) -> None:
    cloud = GuestCloud(lan, tmp_path)
    cloud.add_empty_server("plain")
    cloud.live_migrate("web")

    for seconds_late in 0, 60:
        note = f"before the cut with {seconds_late}"
        wait_until("a login", lambda note=note: cloud.ssh(f"echo {note} | tee /note && sync"), retry_on=AssertionError)
        [first] = cloud.machines_running(cloud.servers()["web"])
        cut_power(cloud.machines)

        boot_cloud_member(first)
        time.sleep(seconds_late)
        for machine in cloud.machines:
            if not machine.is_on:
                boot_cloud_member(machine)
        began = time.monotonic()

        wait_until(
            "each server is active, and has one guest",
            lambda: states(cloud),
            BOOT_TIMEOUT,
            accept=lambda now: now == dict.fromkeys(("web", "plain"), ("ACTIVE", None, None, 1)),
            retry_on=requests.RequestException,
            interval=1,
        )
        print(f"two machines {seconds_late} s late: all servers run {time.monotonic() - began:.0f} s after the last")
        print({name: cloud.history(name) for name in ("web", "plain")})
        wait_until("the guest answers again", cloud.answers, BOOT_TIMEOUT, interval=0.5)
        assert wait_until("a login", lambda: cloud.ssh("cat /note"), retry_on=AssertionError, interval=1) == f"{note}\n"
        wait_until_protected(first)

    for machine in cloud.machines:
        assert "volume.host is in use" not in (machine.logs / "kodiak.log").read_text()


def states(cloud: GuestCloud) -> dict[str, tuple[str, str | None, object, int]]:
    """Each server's status, task state, fault and number of guests."""
    return {
        name: (it["status"], it["OS-EXT-STS:task_state"], it.get("fault"), len(cloud.machines_running(it)))
        for name, it in cloud.servers().items()
    }


def test_a_guest_keeps_writing_while_all_machines_reboot_in_turn(lan: Lan, tmp_path: Path) -> None:
    cloud = GuestCloud(lan, tmp_path)
    boot = wait_until("a login", lambda: cloud.ssh("cat /proc/sys/kernel/random/boot_id"), retry_on=AssertionError)

    with Traffic(cloud.client) as traffic, Session(cloud), Writer(cloud) as writer:
        reboot_in_turn(cloud.machines)

    assert traffic.failures == []
    assert cloud.ssh("cat /proc/sys/kernel/random/boot_id") == boot
    assert set(cloud.history("web")) == {("create", None), ("live-migration", None)}
    assert cloud.machines_running(cloud.servers()["web"]) == cloud.machines[:1]
    assert writer.records() == list(range(writer.last + 1))
