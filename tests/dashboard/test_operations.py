"""What an administrator can start in the dashboard, checked against the commands and the APIs."""

import contextlib
import json
import os
import re
import signal
import sqlite3
import tomllib
from pathlib import Path

import pytest
import requests
from botocore.exceptions import ClientError
from cloud import MARKUP, Cloud, until
from framework import wait_until
from framework.ports import ReservedPort
from playwright.sync_api import expect

VERSIONED = {"Status": "Enabled"}


@pytest.fixture
def near(user, start_cloud):
    """A cloud for which the user's account is the remote `far`."""
    access, secret = user.key()
    remote = {"endpoint": user.urls["s3"], "access_key": access, "secret_key": secret, "accounts": ["*"]}
    user.s3().create_bucket(Bucket=f"checkpoints-{user.id}")
    checkpoint = {"remote": "far", "bucket": f"checkpoints-{user.id}"}
    return start_cloud({"proxy.remote.far": remote, "checkpoint": checkpoint})


def body(s3, bucket, key):
    with contextlib.suppress(ClientError):
        return s3.get_object(Bucket=bucket, Key=key)["Body"].read()


def test_replication_rules_are_added_changed_verified_and_deleted(near, s3, open_browser, shell):
    own = near.admin.s3()
    own.create_bucket(Bucket="source")
    own.put_object(Bucket="source", Key="a/old", Body=b"old")
    s3.put_bucket_versioning(Bucket="files", VersioningConfiguration=VERSIONED)
    ui = open_browser(near).log_in(near.admin)
    rules = ui.main.get_by_role("region", name="Replication rules")

    ui.goto("/buckets/source?tab=settings")
    rules.get_by_role("button", name="Add rule").click()
    first = {"Name": MARKUP, "Remote": "far", "Destination bucket": "files", "Prefix": "a/"}
    ui.refused(first, "Versioning must be")
    own.put_bucket_versioning(Bucket="source", VersioningConfiguration=VERSIONED)
    ui.refused({"Remote": "unknown"}, "unknown")
    ui.submit(first, check="replication-rule")
    assert until(lambda: body(s3, "files", "a/old"), "the existing object") == b"old"

    rules.get_by_role("button", name="Add rule").click()
    ui.refused({"Name": "rest", "Send delete markers": False, "Priority": 1}, "its own Priority")
    ui.submit({"Priority": 0})
    expect(rules.locator("tbody td:nth-child(3)")).to_have_text(["1", "0"])
    ui.check("replication-rules")
    saved = own.get_bucket_replication(Bucket="source")["ReplicationConfiguration"]
    described = [(it["ID"], it["Priority"], it["Filter"], it["DeleteMarkerReplication"]) for it in saved["Rules"]]
    assert described == [(MARKUP, 1, {"Prefix": "a/"}, VERSIONED), ("rest", 0, {}, {"Status": "Disabled"})]

    # The form's command saves the same rules.
    own.delete_bucket_replication(Bucket="source")
    key = near.endpoints["s3"]
    variables = {"AWS_ACCESS_KEY_ID": key["access_key"], "AWS_SECRET_ACCESS_KEY": key["secret_key"]}
    shell(ui.commands[-1], AWS_ENDPOINT_URL=key["url"], AWS_DEFAULT_REGION=key["region"], **variables)
    assert own.get_bucket_replication(Bucket="source")["ReplicationConfiguration"] == saved

    ui.goto("/health?tab=sites")
    expect(ui.row("source")).to_contain_text(re.compile("Replication to far/files.*Caught up"))
    ui.choose("Verify", "source")
    ui.submit()
    expect(ui.row("source")).to_contain_text("Differences in the last verification: 0")

    ui.goto("/buckets/source?tab=settings")
    ui.choose("Edit", "rest")
    ui.submit({"Enabled": False})
    statuses = [it["Status"] for it in own.get_bucket_replication(Bucket="source")["ReplicationConfiguration"]["Rules"]]
    assert statuses == ["Enabled", "Disabled"]
    for name in ("rest", MARKUP):
        ui.choose("Delete", name)
        ui.submit()
    with pytest.raises(ClientError, match="ReplicationConfigurationNotFoundError"):
        own.get_bucket_replication(Bucket="source")


def test_a_bucket_is_imported_and_a_checkpoint_written(near, s3, open_browser):
    s3.put_object(Bucket="files", Key="key", Body=b"content")
    ui = open_browser(near).log_in(near.admin)
    ui.section("Health")
    ui.tab("Other sites")

    ui.press("Import a bucket")
    ui.refused({"Remote": "far", "Source bucket": "missing"}, "NoSuchBucket")
    fields = {"Source bucket": "files", "Destination bucket": "copy", "Rate limit (MiB/s)": 2}
    assert ui.send(fields, check="import").ok
    assert ui.commands[-1] == "kodiak import start far/files --to copy --rate 2097152"
    expect(ui.dialog).to_contain_text("applications can switch now")
    ui.close()
    expect(ui.row("copy")).to_contain_text("Ready to finish")
    ui.check("other-sites")
    ui.choose("Finish import", "copy")
    ui.submit({"Read both sides and compare the bytes": True})
    expect(ui.row("copy").locator(".badge")).to_have_text("Finished")
    assert "by reading both sides" in near.kodiak("import", "status")
    s3.delete_object(Bucket="files", Key="key")
    assert body(near.admin.s3(), "copy", "key") == b"content"

    expect(ui.main.get_by_role("region", name="Checkpoints")).to_contain_text(re.compile(r"s old$", re.M))
    near.admin.post("identity", "/users", user={"name": "second"})
    ui.press("Write a checkpoint")
    assert ui.send().ok
    contents = ui.revealed("Contents")
    ui.check("checkpoint")
    assert "2 users" in contents and contents in near.kodiak("checkpoint", "list")
    assert '"success"' in near.kodiak("audit", "--json", "action=CreateCheckpoint", "service=admin")


def test_a_failed_job_is_retried(cloud, log_in):
    file = tomllib.loads((cloud.data / "kodiak.toml").read_text())["database"]["file"]
    # No worker takes this topic, so the job stays queued after its retry.
    job = {"id": "failed", "topic": "idle", "task": "idle.wait", "data": "{}", "step": "", "stage": "act"}
    job |= dict.fromkeys(["attempts", "epoch", "cancelled", "called"], 0)
    job |= {"made": 1 << 52, "deadline": (1 << 52) + 10**9, "status": 500, "error": MARKUP}
    with contextlib.closing(sqlite3.connect(cloud.data / file, timeout=30)) as database:
        with database:
            database.execute(f"INSERT INTO jobs ({', '.join(job)}) VALUES (:{', :'.join(job)})", job)

        ui = log_in(cloud.admin)
        ui.section("Health")
        expect(ui.row("idle.wait")).to_contain_text(MARKUP)
        ui.choose("Retry", "idle.wait")
        ui.submit(check="retry-job")
        expect(ui.row("idle.wait")).to_have_count(0)
        with database:
            assert database.execute("DELETE FROM jobs WHERE id = 'failed' AND due IS NOT NULL").rowcount == 1


@pytest.fixture
def two_hosts(tmp_path, new_node):
    """A cloud whose control node is a hypervisor, with the further host `hv1`."""
    with ReservedPort() as port:
        settings = {"compute.hypervisor": {"driver": "test"}, "compute.hosts": {"listen": port.address}}
        cloud = Cloud(tmp_path / "data", settings)
        cloud.host = host = new_node("hv1")
        token = json.loads(cloud.kodiak("host", "token", "hv1", "--json"))["token"]
        host.cli("host", "join", "--driver", "test", KODIAK_TOKEN=token)
        host.spawn("host", "run", "--data", host.folder)
        wait_until("the host is up", lambda: re.search(r"^hv1 +up", cloud.kodiak("host", "list"), re.M))
        yield cloud
        host.cli("down")
        cloud.down()


def test_a_drain_is_a_command_that_can_be_listed_and_cancelled(two_hosts):
    cloud = two_hosts
    image = cloud.admin.image("base")
    cloud.admin.post("compute", "/servers", server=dict(name="web", imageRef=image, flavorRef="1", networks="none"))
    source = cloud.admin.wait("compute", "servers", "web", status="ACTIVE")["OS-EXT-SRV-ATTR:host"]

    def request(method, **options):
        url = f"{cloud.url}/admin/v1/hosts/{source}/drain"
        return requests.request(method, url, headers={"X-Auth-Token": cloud.admin.token}, **options)

    # The migration needs both hosts, so it waits.
    cloud.host.process.send_signal(signal.SIGSTOP)
    try:
        assert request("POST", json={}).status_code == 202
        [running] = json.loads(cloud.kodiak("admin", "commands", "--json"))
        assert (running["command"], running["user"]) == (f"host drain {source}", "admin")
        assert request("POST", json={}).status_code == 409

        cloud.kodiak("admin", "cancel", str(running["id"]))
        assert "cancelled" in until(lambda: request("GET").json()["error"], "the end of the drain")
    finally:
        cloud.host.process.send_signal(signal.SIGCONT)


def test_a_server_moves_and_a_host_is_drained(two_hosts, open_browser):
    cloud = two_hosts
    owner = cloud.member()
    image = owner.image("base")
    for name in ("web", "suspended"):
        server = {"name": name, "imageRef": image, "flavorRef": "1", "networks": "none"}
        owner.post("compute", "/servers", server=server)
        owner.wait("compute", "servers", name, status="ACTIVE")

    def server(name):
        [found] = cloud.admin.all("compute", "servers", all_tenants=1, name=name)
        return found

    def host_of(name):
        return None if server(name)["OS-EXT-STS:task_state"] else server(name)["OS-EXT-SRV-ATTR:host"]

    member = open_browser(cloud).log_in(owner)
    member.goto(f"/servers/{server('web')['id']}")
    expect(member.main.get_by_text("Move to another host")).to_have_count(0)

    ui = open_browser(cloud).log_in(cloud.admin)
    drained = host_of("suspended")
    owner.post("compute", f"/servers/{server('suspended')['id']}/action", suspend=None)
    owner.wait("compute", "servers", "suspended", status="SUSPENDED")
    for _ in range(2 if host_of("web") == drained else 1):
        before = host_of("web")
        ui.goto(f"/servers/{server('web')['id']}")
        ui.choose("Move to another host")
        ui.submit(check="move-server")
        until(lambda before=before: host_of("web") not in (None, before), "the live migration")
    assert host_of("web") == drained

    ui.section("Machines")
    ui.follow(drained)
    expect(ui.main.locator("tbody tr")).to_have_count(2)
    ui.choose("Drain")
    ui.submit(check="drain")
    result = ui.main.get_by_role("region", name="Drain")
    expect(result).to_contain_text(re.compile(r"Incomplete.*Servers moved\s*1.*suspended: It is suspended", re.S))
    assert host_of("web") != drained and server("web")["status"] == "ACTIVE"
    ui.check("drain-incomplete")

    owner.call("DELETE", "compute", f"/servers/{server('suspended')['id']}")
    owner.gone("compute", "servers", "suspended")
    ui.choose("Drain")
    ui.submit()
    expect(result).to_contain_text("Drained")
    ui.choose("Enable")
    ui.submit()
    expect(result).to_have_count(0)
    assert {it["status"] for it in cloud.admin.get("compute", "/os-hypervisors")["hypervisors"]} == {"enabled"}


def test_a_joined_host_is_a_machine(two_hosts, open_browser):
    cloud = two_hosts
    ui = open_browser(cloud).log_in(cloud.admin)
    ui.goto("/hypervisors")
    ui.at("Machines")
    expect(ui.row("hv1").locator(".roles li")).to_have_text(["Hypervisor"])
    expect(ui.row("local").locator(".roles li")).to_have_text(["Hypervisor", "Storage"])
    hosts = cloud.admin.get("compute", "/os-hypervisors")["hypervisors"]
    for host in hosts:
        ui.goto(f"/hypervisors/{host['id']}")
        ui.at(host["hypervisor_hostname"])
    assert ui.goto("/machines/none").status == 404

    until(lambda: cloud.admin.get("compute", "/os-host-metrics/hv1")["metrics"]["machine"]["samples"], "a sample")
    ui.page.keyboard.press("Control+k")
    ui.page.keyboard.type("hv1\n")
    ui.at("hv1")
    expect(ui.main.locator(".chart polyline")).to_have_count(6)
    ui.check("joined-host")

    machine = cloud.admin.get("compute", "/os-host-metrics/hv1", period="now")["metrics"]["machine"]
    total = int(re.search(r"MemTotal: *(\d+)", Path("/proc/meminfo").read_text())[1]) * 1024
    assert (machine["cpus"], machine["memory_total"], len(machine["samples"])) == (os.cpu_count(), total, 1)
    member = cloud.member()
    for path, status in {
        "/os-host-nodes": 200,
        "/os-host-metrics/hv1?period=day": 200,
        "/os-host-metrics/hv1?period=year": 400,
        "/os-host-metrics/none": 404,
    }.items():
        assert cloud.admin.call("GET", "compute", path, check=False).status_code == status, path
        assert member.call("GET", "compute", path, check=False).status_code == 403, path
    for query in "", "servers=" + "a," * 101, "servers=a&period=day":
        assert member.call("GET", "compute", f"/os-server-metrics?{query}", check=False).status_code == 400


def test_a_server_on_a_dead_host_is_never_active(two_hosts, open_browser):
    cloud = two_hosts
    owner = cloud.member()
    services = cloud.admin.get("compute", "/os-services", binary="nova-compute")["services"]

    def set_service(host, **change):
        [service] = [it for it in services if it["host"] == host]
        cloud.admin.call("PUT", "compute", f"/os-services/{service['id']}", json=change)

    set_service("local", status="disabled")
    server = {"name": MARKUP, "imageRef": owner.image("base"), "flavorRef": "1", "networks": "none"}
    server = owner.post("compute", "/servers", server=server | {"metadata": {"HA_Enabled": "True"}})["server"]["id"]
    until(lambda: owner.get("compute", f"/servers/{server}")["server"]["status"] == "ACTIVE", "the server")
    member = open_browser(cloud).log_in(owner)
    member.goto(f"/servers/{server}")
    expect(member.main.get_by_role("region", name="Protection")).to_contain_text("Enabled, but no spare host")

    set_service("hv1", forced_down=True)
    for path in "/", "/servers", f"/servers/{server}", f"/servers/{server}?tab=history":
        member.goto(path)
        expect(member.main.locator(".badge.bad", has_text="Host down").first).to_be_visible()
        expect(member.main.get_by_text("Active", exact=True)).to_have_count(0)
        expect(member.main).not_to_contain_text("hv1")
    member.goto(f"/servers/{server}")
    member.check("server-host-down")

    ui = open_browser(cloud).log_in(cloud.admin)
    ui.main.get_by_role("link", name="Machine hv1").click()
    ui.at("hv1")
    expect(ui.page.locator(".title .badge")).to_have_text("Down")
    expect(ui.main.locator("tbody tr")).to_contain_text(re.compile(r"Host down.*Yes"))
    ui.check("hypervisor-down")
    ui.goto("/health")
    expect(ui.main).to_contain_text("A highly available server is down")
    expect(ui.main).to_contain_text("Its host hv1 is down. No valid host was found.")
    ui.check("health-server-down")
