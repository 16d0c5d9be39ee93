"""An operator's three questions, each answered by following links from the overview."""

import json
import random
import re
import time

import pytest
from botocore.exceptions import ClientError
from cloud import MARKUP, Cloud, until
from framework import run
from playwright.sync_api import expect

MIB = 1 << 20


@pytest.fixture
def disks(disk):
    return [disk(f"disk-{name}", 256) for name in "abc"]


@pytest.fixture
def store(tmp_path, disks):
    """A cloud with three replicas on three small disks."""

    class OnDisks(Cloud):
        options = (*Cloud.options, "--services", "identity,dashboard", "--replicas", "3", "--device")
        options += tuple(path / "device" for path in disks)

    cloud = OnDisks(tmp_path / "data")
    yield cloud
    cloud.down()


def card(ui, title):
    return ui.main.locator(".card", has=ui.page.get_by_role("heading", name=title))


def test_find_the_bucket_that_fills_the_store(store, open_browser):
    store.admin.s3().create_bucket(Bucket="small")
    team = store.member(project=f"video team {MARKUP}").s3()
    team.create_bucket(Bucket="renders")
    team.put_bucket_versioning(Bucket="renders", VersioningConfiguration={"Status": "Enabled"})
    for seed in range(4):
        team.put_object(Bucket="renders", Key="cut.mov", Body=random.Random(seed).randbytes(16 * MIB))

    # The store was empty two days ago.
    store.down()
    history = [[int(time.time()) - hours * 3600, (48 - hours) * 3 * MIB] for hours in range(48, 0, -1)]
    (store.data / "capacity.json").write_text(json.dumps({"": history}))
    store.up()

    ui = open_browser(store).log_in(store.admin)
    largest = card(ui, "Largest buckets").locator("tbody tr").first
    expect(largest).to_contain_text(re.compile(r"renders.*video team.*64 MiB.*192 MiB", re.S))

    space = json.loads(store.kodiak("status", "--json"))["space"]
    daily = (space["size_bytes"] - space["available_bytes"]) / 2
    days = int(re.search(r"Full in about (\d+) days", card(ui, "Capacity").inner_text())[1])
    # The disks' reserves cannot be filled.
    assert 0.6 * space["available_bytes"] / daily < days <= space["available_bytes"] / daily + 0.5
    expect(card(ui, "Requests a second").locator("polyline")).not_to_have_count(0)
    ui.check("operator-overview")

    card(ui, "Largest buckets").get_by_role("link", name="Show all").click()
    ui.at("Activity")
    cells = card(ui, "Largest buckets").locator("tbody tr").first.locator("td")
    expect(cells).to_contain_text(["renders", "video team", "1", "64 MiB", "48 MiB", "–", "192 MiB"])
    ui.check("operator-usage")
    cells.get_by_role("link").click()
    ui.at(f"video team {MARKUP}")


def test_find_the_image_that_fills_the_store(cloud, log_in, user):
    name = f"installer {MARKUP}"
    user.image(name, random.Random(1).randbytes(40 * MIB))
    until(lambda: "40.0 MiB" in cloud.kodiak("usage"), "the image is counted")

    ui = log_in(cloud.admin)
    largest = card(ui, "Largest volumes, images and backups")
    expect(largest.locator("tbody tr").first.locator("td")).to_contain_text([name, "Image", "40 MiB", "40 MiB"])
    largest.get_by_role("link", name="Show all").click()
    ui.at("Activity")
    ui.check("operator-chunks")
    largest.get_by_role("link", name=name).click()
    ui.at(name)


def test_find_why_a_client_gets_403(cloud, log_in, user):
    s3 = user.s3()
    s3.create_bucket(Bucket="invoices")
    s3.put_object(Bucket="invoices", Key=MARKUP)
    deny = {"Sid": "KeepInvoices", "Effect": "Deny", "Principal": "*", "Action": "s3:DeleteObject"}
    policy = {"Statement": [deny | {"Resource": "arn:aws:s3:::invoices/*"}]}
    s3.put_bucket_policy(Bucket="invoices", Policy=json.dumps(policy))
    with pytest.raises(ClientError, match="AccessDenied"):
        s3.delete_object(Bucket="invoices", Key=MARKUP)

    ui = log_in(cloud.admin)
    ui.main.get_by_role("link", name="Failed requests").click()
    ui.at("Activity")
    search = ui.main.get_by_role("searchbox")
    search.fill("invoices status=403")
    search.press("Enter")
    row = ui.main.locator("tbody tr")
    expect(row).to_have_count(1)
    for fact in (f"DeleteObject invoices/{MARKUP}", user.name, "403", '"KeepInvoices") of the bucket policy denies it'):
        expect(row).to_contain_text(fact)
    ui.check("operator-denials")

    for mistake, message in [("owner=me", "owner is not a field"), ("status=4", "neither a status")]:
        ui.goto(f"/activity?tab=failed&q={mistake}")
        expect(ui.main.get_by_role("alert")).to_contain_text(message)
        expect(search).to_have_value(mistake)

    ui.tab("Slow requests")
    expect(ui.main.locator("tbody tr").first).to_contain_text(" ms")
    ui.check("operator-slow")


def block_device(path):
    return run("findmnt", "--noheadings", "--output", "SOURCE", "--target", path).stdout.strip()


@pytest.mark.parametrize("file_system", ["ext4"])
def test_a_dead_disk_is_still_named_after_a_restart(store, disks, disk, open_browser, tmp_path):
    """Without its disk, the device's directory is on the system's disk, which the operator must not pull."""
    dead = block_device(disks[1])
    store.down()
    (tmp_path / "empty").mkdir()
    run("mount", "--bind", tmp_path / "empty", disks[1])
    try:
        store.up()
        described = f"unknown model, serial number unknown, last seen as {dead}"
        assert f"{disks[1]}/device on {described}\n" in store.kodiak("cluster", "status")
        ui = open_browser(store).log_in(store.admin)
        ui.section("Health")
        expect(ui.main.locator(".advice")).to_contain_text(f"Disk: {described}.")
        ui.follow("local")
        expect(ui.page.locator(".title .badge")).to_have_text("Disk failed")
        expect(ui.main.locator(".disk.bad dd")).to_have_text(["Unknown", "Unknown", dead, f"{disks[1]}/device"])
        ui.check("machine-failed-disk")

        new = disk("new", 256)
        store.kodiak("device", "replace", "d2", new)
        devices = json.loads(store.kodiak("cluster", "status", "--json"))["devices"]
        assert [it["drives"][0]["path"] for it in devices] == [block_device(it) for it in (disks[0], new, disks[2])]
        expect(ui.main.locator(".disk", has_text=str(new))).to_contain_text(f"Path{block_device(new)}")
    finally:
        run("umount", disks[1])


def test_find_and_replace_a_failed_disk(store, disks, disk, open_browser):
    s3 = store.admin.s3()
    s3.create_bucket(Bucket="photos")
    content = random.Random(1).randbytes(MIB)
    s3.put_object(Bucket="photos", Key="kept", Body=content)
    ui = open_browser(store).log_in(store.admin)
    health = ui.main.get_by_role("region", name="Health")
    expect(health.locator("header .badge")).to_have_text("Healthy")

    (disks[1] / "device").rename(disks[1] / "pulled")
    expect(health.locator("header .badge")).to_have_text("Degraded")
    health.get_by_role("link", name="A device has failed").click()
    ui.at("Health")
    tiles = ui.main.locator(".disk")
    expect(tiles.locator(".badge")).to_have_text(["Up", "Failed", "Up"])
    ui.check("operator-failed-disk")

    ui.main.get_by_role("link", name="How to replace a disk").click()
    expect(ui.main.get_by_role("heading", name="A disk failed")).to_be_in_viewport()
    ui.check("operator-manual")
    ui.page.go_back()
    ui.at("Health")

    new = disk("new", 256)
    tiles.filter(has_text="Failed").get_by_role("button", name="Replace").click()
    assert ui.send({"Path": str(new)}, check="operator-replace-disk").ok
    assert ui.commands[-1] == f"kodiak device replace --node local d2 {new}"
    ui.close()
    store.kodiak("cluster", "watch")
    until(lambda: ui.page.locator(".title .badge").inner_text() == "Healthy", "the page to report the repair")
    expect(tiles.locator(".badge")).to_have_text(["Up"] * 3)
    assert s3.get_object(Bucket="photos", Key="kept")["Body"].read() == content
    ui.check("operator-repaired")
