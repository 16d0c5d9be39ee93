"""Real guests on three hosts: traffic, volumes, migration, draining and evacuation."""

import subprocess
from contextlib import contextmanager

import pytest
from datacenter import until
from harness import KODIAK, TIMEOUT, is_running

BOOT_ID = "cat /proc/sys/kernel/random/boot_id"


@pytest.fixture(scope="module")
def tenant(cloud):
    return cloud.tenant("owner")


@pytest.fixture(scope="module")
def web(cloud, tenant):
    """A guest with a volume. The tests move it around."""
    guest = cloud.boot_on(cloud.hosts["h1"], tenant, "web").ready()
    guest.volume = tenant.volume()
    guest.attach(guest.volume)
    return guest


def write(guest, text):
    """Writes to the root disk and to the first sector of the volume."""
    device = guest.device(guest.volume)
    guest.ssh(f"echo {text} >/note && dd if=/note of={device} conv=sync,fsync && sync")


def read(guest):
    device = guest.device(guest.volume)
    return guest.ssh(f"echo 3 >/proc/sys/vm/drop_caches && cat /note && head -n 1 {device}").split()


def another_host(cloud, guest):
    current = cloud.host_of(guest.id)
    return next(host for host in cloud.hosts.values() if host is not current)


def assert_only_on(cloud, guest, expected):
    assert cloud.host_of(guest.id) is expected

    def hosts_with_a_copy():
        return [host for host in cloud.hosts.values() if guest.id in host.domains("--all") | host.disks()]

    until(lambda: hosts_with_a_copy() == [expected], f"the guest to be only on {expected.name}")


@contextmanager
def shell(guest):
    """One ssh connection, as a function that runs a command and returns its line of output."""
    command = ["timeout", str(2 * TIMEOUT), *guest.ssh_command(), "sh"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def run(line):
            print(line, file=process.stdin, flush=True)
            return process.stdout.readline().strip()

        yield run


def test_a_host_has_no_secret_of_the_control_plane(cloud):
    host = cloud.hosts["h1"]
    stored = b"".join(path.read_bytes() for path in host.data.rglob("*") if path.is_file())
    keys = [(cloud.data / name).read_bytes() for name in ("placement.key", "identity.key")]
    assert [secret for secret in (cloud.database.encode(), *keys) if secret.strip() in stored] == []
    assert not list(host.data.rglob("CURRENT")), "it opens no RocksDB"


def test_a_guest_has_its_console_log_and_metadata(cloud, tenant, web):
    assert tenant.api.compute.get_server_console_output(web.id)["output"]
    assert web.id in web.ssh("wget -qO- http://169.254.169.254/openstack/latest/meta_data.json")


def test_guests_on_different_hosts_talk_until_a_security_group_says_otherwise(cloud, tenant, web):
    peer = cloud.boot_on(another_host(cloud, web), tenant, "peer").ready()

    def ping_status():
        # A full-sized packet also checks the MTU of the tunnel.
        return web.run(f"ping -c 1 -W 3 -s $(($(cat /sys/class/net/eth0/mtu) - 28)) {peer.fixed_ip}").returncode

    def reaches_peer():
        return ping_status() == 0

    until(reaches_peer, "a ping between the hosts")
    # These hosts have no DNS server that could respond to the query for an IPv6 address.
    assert f"peer.internal ({peer.fixed_ip})" in web.ssh("ping -4 -c 1 peer.internal")
    tenant.api.compute.remove_security_group_from_server(peer.id, "open")
    # 1 is the status of a ping without a reply. A failure of ssh has 255.
    until(lambda: ping_status() == 1, "the security group to stop the ping")
    tenant.api.compute.add_security_group_to_server(peer.id, "open")
    until(reaches_peer, "the ping to be allowed again")
    tenant.api.compute.delete_server(peer.id)


def test_a_volume_grows_in_a_guest_on_another_host(tenant, web):
    write(web, "grown")
    device, extend = web.device(web.volume), {"os-extend": {"new_size": 2}}
    tenant.api.block_storage.post(f"/volumes/{web.volume}/action", json=extend, microversion="3.42").raise_for_status()
    until(lambda: web.ssh(f"blockdev --getsize64 {device}") == str(2 << 30), "the guest to see the new size")
    web.ssh(f"dd if=/note of={device} bs=1M seek=2047 conv=sync,fsync")
    assert read(web) == ["grown", "grown"]


def test_an_ssh_connection_survives_a_live_migration(cloud, tenant, web):
    write(web, "live")
    target = another_host(cloud, web)
    with shell(web) as run:
        boot = run(BOOT_ID)
        assert boot
        cloud.act(web.id, "os-migrateLive", {"host": target.name, "block_migration": "auto"})
        tenant.wait(web.id)
        assert_only_on(cloud, web, target)
        assert run(BOOT_ID) == boot
    assert read(web) == ["live", "live"]
    assert "I/O error" not in web.ssh("dmesg")


def test_a_guest_survives_a_crash_of_its_agent_and_of_the_control_node(cloud, web):
    host, boot = cloud.host_of(web.id), web.ssh(BOOT_ID)
    for process in host, cloud:
        process.crash()
        process.up()
        write(web.ready(), "crash")
    assert (web.ssh(BOOT_ID), read(web)) == (boot, ["crash", "crash"])
    assert "I/O error" not in web.ssh("dmesg")


def test_a_cold_migration_is_reverted_and_confirmed(cloud, tenant, web):
    cloud.wait_for_hosts()
    write(web, "cold")
    source, target = cloud.host_of(web.id), another_host(cloud, web)
    for decision, host in ("revertResize", source), ("confirmResize", target):
        cloud.act(web.id, "migrate", {"host": target.name})
        tenant.wait(web.id, "VERIFY_RESIZE")
        assert read(web.ready()) == ["cold", "cold"]
        cloud.act(web.id, decision)
        tenant.wait(web.id)
        assert_only_on(cloud, web.ready(), host)


def test_a_resize_leaves_a_disabled_host(cloud, tenant, web):
    write(web, "resize")
    source = cloud.host_of(web.id)
    cloud.set_service(source, status="disabled")
    tenant.api.compute.resize_server(web.id, cloud.admin.compute.create_flavor(name="more", ram=192, vcpus=1, disk=2))
    tenant.wait(web.id, "VERIFY_RESIZE")
    cloud.act(web.id, "confirmResize")
    tenant.wait(web.id)
    cloud.set_service(source, status="enabled")
    assert cloud.host_of(web.id) is not source
    assert read(web.ready()) == ["resize", "resize"]
    assert int(web.ssh("cat /sys/block/vda/size")) * 512 == 2 << 30


def test_down_on_a_host_waits_for_the_control_node(cloud, tenant, web):
    host = cloud.host_of(web.id)
    # Without periodic writeback, only a clean shutdown saves the file.
    web.ssh("echo 0 >/proc/sys/vm/dirty_writeback_centisecs && echo kept >/root/unsynced")
    cloud.crash()
    until(lambda: "no connection" in host.kodiak("up", "-d"), "the end of the host's session")
    command = ["nsenter", f"--net=/run/netns/{host.name}", KODIAK, "down", "--data", host.data]
    down = subprocess.Popen(command, text=True, stderr=subprocess.PIPE)
    has_waited = any("Ctrl-C" in line for line in down.stderr)
    cloud.up()
    status = down.wait(TIMEOUT)
    host.up()
    cloud.wait_for_hosts()
    tenant.wait(web.id)
    assert (has_waited, status, down.stderr.read()) == (True, 0, "")
    assert web.ready().ssh("cat /root/unsynced") == "kept"


def test_draining_empties_a_host(cloud, web):
    source, boot = cloud.host_of(web.id), web.ssh(BOOT_ID)
    cloud.kodiak("host", "drain", source.name)
    until(lambda: not source.domains("--all"), "the host to be empty")
    assert web.ssh(BOOT_ID) == boot
    cloud.set_service(source, status="enabled")


def test_maintenance_moves_a_guest_away_and_back(cloud, web):
    home, boot = cloud.host_of(web.id), web.ssh(BOOT_ID)
    write(web, "maintained")

    assert "may stop" in cloud.kodiak("maintenance", "start", home.name)
    assert cloud.host_of(web.id) is not home
    home.kodiak("down")
    home.up()
    cloud.wait_for_hosts()
    assert "is in service" in cloud.kodiak("maintenance", "end", home.name)

    assert_only_on(cloud, web, home)
    assert (web.ssh(BOOT_ID), read(web)) == (boot, ["maintained", "maintained"])


def test_a_shutdown_of_the_cloud_shuts_the_guests_of_its_hosts_down(cloud, tenant, web):
    home = cloud.host_of(web.id)
    # Without periodic writeback, only a clean shutdown saves the file.
    web.ssh("echo 0 >/proc/sys/vm/dirty_writeback_centisecs && echo saved >/root/unsynced")
    processes = [cloud.endpoints["pid"], *(host.pid("libvirtd") for host in cloud.hosts.values())]

    assert "The cloud is shut down" in cloud.kodiak("cluster", "shutdown", "--yes")
    until(lambda: not any(map(is_running, processes)), "the node and the hosts to stop")

    cloud.up()
    for host in cloud.hosts.values():
        host.up()
    cloud.wait_for_hosts()
    assert web.ready().ssh("cat /root/unsynced") == "saved"
    tenant.wait(web.id)
    assert cloud.host_of(web.id) is home


def test_a_host_that_returns_after_an_evacuation_cannot_write_to_the_volume(cloud, tenant, web):
    write(web, "stale")
    device, source = web.device(web.volume), cloud.host_of(web.id)
    keep_writing = f"while sleep 1; do dd if=/note of={device} conv=sync,fsync; done"
    web.ssh(f"setsid sh -c '{keep_writing}' </dev/null >/dev/null 2>&1 &")
    source.set_link("down")
    cloud.set_service(source, forced_down=True)
    cloud.act(web.id, "evacuate", {})
    tenant.wait(web.id)
    target = cloud.host_of(web.id)
    write(web.ready(), "evacuated")
    assert web.id in source.domains()
    source.set_link("up")
    cloud.set_service(source, forced_down=False)
    assert_only_on(cloud, web, target)
    assert list(source.data.glob(f"servers/{web.id}.stale.*/disks/*.root.qcow2"))
    assert read(web) == ["evacuated", "evacuated"]
