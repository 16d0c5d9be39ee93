"""A highly available guest whose QEMU dies, and a guest's clock after it has stood still."""

import time

import pytest
from framework import run, wait_until
from harness import TIMEOUT, kill


@pytest.fixture(scope="module")
def tenant(cloud):
    return cloud.tenant("owner")


@pytest.fixture(scope="module")
def guest(tenant):
    return tenant.boot("web", metadata={"HA_Enabled": "True"}).ready()


def kill_qemu(server):
    kill(int(run("pgrep", "--full", f"^[^ ]*qemu-system.*guest={server}").stdout))


def wait_for_status(tenant, server, status):
    def show():
        return tenant.api.compute.get_server(server)

    return wait_until(status, show, TIMEOUT, accept=lambda it: it.status == status and not it.task_state)


def actions(tenant, server):
    return [it.action for it in tenant.api.compute.server_actions(server)]


@pytest.mark.parametrize(("halt", "status", "resume"), [("pause", "PAUSED", "unpause"),
                                                        ("suspend", "SUSPENDED", "resume")])
def test_the_clock_is_set_after_a_pause(tenant, guest, halt, status, resume):
    guest.ssh(f"date -s @{int(time.time()) - 3600}")

    for action, reached in (halt, status), (resume, "ACTIVE"):
        tenant.api.compute.post(f"/servers/{guest.id}/action", json={action: None}).raise_for_status()
        tenant.wait(guest.id, reached)

    guest.ready()
    wait_until("the right time", lambda: abs(int(guest.ssh("date +%s")) - time.time()) < 30, TIMEOUT)


def test_a_crash_restarts_the_guest_with_a_back_off_and_a_shutdown_does_not(tenant, guest):
    guest.ssh("echo kept >/root/note; sync")

    def crash():
        before = actions(tenant, guest.id)
        kill_qemu(guest.id)

        def outcome():
            has_acted = actions(tenant, guest.id) != before
            server = tenant.api.compute.get_server(guest.id)
            return server if server.status == "ERROR" or has_acted and not server.task_state else None

        return wait_until("the crash to be noticed", outcome, TIMEOUT)

    assert crash().status == "ACTIVE" and actions(tenant, guest.id)[0] == "recover"
    # The pause doubles each time, so a crash soon falls within it.
    postponed = next(server for server in (crash() for _ in range(5)) if server.status == "ERROR")
    assert "crashed again" in postponed.fault["message"]
    wait_for_status(tenant, guest.id, "ACTIVE")
    assert guest.ready().ssh("cat /root/note") == "kept"

    guest.run("poweroff")
    wait_for_status(tenant, guest.id, "SHUTOFF")
    assert actions(tenant, guest.id)[0] == "stop"


def test_another_server_stays_off_after_a_crash(tenant):
    server = tenant.create("plain")
    tenant.wait(server)

    kill_qemu(server)

    wait_for_status(tenant, server, "SHUTOFF")
    assert actions(tenant, server) == ["stop", "create"]


def test_a_server_starts_again_when_its_volume_returns_after_the_node(cloud, tenant):
    cloud.down()
    with open(cloud.data / "kodiak.toml", "a") as settings:
        settings.write('\n[volume.backend.late]\ndriver = "file"\nfolder = "late"\n')
    cloud.up()
    cloud.admin.block_storage.create_type(name="late", extra_specs={"volume_backend_name": "late"})
    volume = tenant.volume(volume_type="late")
    disk = {"source_type": "volume", "destination_type": "volume", "uuid": volume}
    server = tenant.create("waiting", block_device_mapping=[disk])
    tenant.wait(server)

    cloud.down()
    [file] = (cloud.data / "late").glob(f"*{volume}*.raw")
    hidden = file.rename(cloud.folder / file.name)
    cloud.up()
    assert "A disk of the server cannot be reached" in wait_for_status(tenant, server, "ERROR").fault["message"]

    hidden.rename(file)
    assert wait_for_status(tenant, server, "ACTIVE").fault is None
    assert cloud.virsh("domstate", server).strip() == "running"
