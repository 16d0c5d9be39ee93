"""The catalogue, the Launch form and `kodiak launch`, with a mirror on loopback. The servers have no guests."""

import base64
import hashlib
import json
import os
import pty
import random
import re
import sqlite3
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import requests
from cloud import KODIAK, MARKUP, Cloud, User, until
from mirror import Mirror
from playwright.sync_api import expect
from test_servers import PUBLIC_KEY

DISK = random.Random(1).randbytes(4 << 20)
SHA256, SHA512 = hashlib.sha256(DISK).hexdigest(), hashlib.sha512(DISK).hexdigest()
OTHER = "0" * 64
TEST_DRIVER = {"compute.hypervisor": {"driver": "test"}}


@pytest.fixture(scope="module")
def mirror(tmp_path_factory):
    with Mirror(tmp_path_factory.mktemp("mirror")) as mirror:
        mirror.offer("debian", DISK)
        mirror.offer("ubuntu", DISK, min_disk=4)
        mirror.offer("alpine", DISK)
        yield mirror


@pytest.fixture(scope="module")
def cloud(tmp_path_factory, mirror):
    cloud = mirror.supply(Cloud(tmp_path_factory.mktemp("launch") / "data"), TEST_DRIVER)
    yield cloud
    cloud.down()


@pytest.fixture
def hold(mirror):
    """Stalls the download of Debian until this file is deleted."""
    yield (file := mirror.hold("debian.img"))
    file.unlink(missing_ok=True)


@pytest.fixture
def kodiak(tmp_path):
    """Runs a command in a home folder with a public key. Returns its output, or checks its error."""
    (tmp_path / ".ssh").mkdir()
    (tmp_path / ".ssh/id_ed25519.pub").write_text(PUBLIC_KEY + "\n")

    def run(*words, fails=None, **variables):
        options = {"cwd": tmp_path, "stdin": subprocess.DEVNULL, "start_new_session": True}
        done = subprocess.run([KODIAK, *words], env={"HOME": tmp_path, **variables}, capture_output=True, **options)
        assert (done.returncode != 0) == bool(fails) and (fails or "") in done.stderr.decode(), done.stderr
        return (done.stderr if fails else done.stdout).decode()

    return run


def variables(user):
    url = user.cloud.endpoints["identity"]["auth_url"]
    return {"OS_AUTH_URL": url, "OS_USERNAME": user.name, "OS_PASSWORD": user.password, "OS_PROJECT_NAME": user.project}


def addresses(user):
    return [it for it in user.all("network", "floatingips", project_id=user.project_id) if it["port_id"]]


def launch(ui, name, **fields):
    ui.section("Servers")
    ui.press("Launch server")
    ui.submit({"Name": name, "Key pair": "Paste", "Public key": PUBLIC_KEY, **fields})
    ui.at(name)


def post(ui, path):
    headers = {"x-csrf-token": ui.page.locator("#shell").get_attribute("data-csrf"), "origin": ui.cloud.url}
    return ui.page.request.post(ui.cloud.url + path, headers=headers, form={"sent": "1"}).status


def test_one_click_imports_an_entry_with_progress(ui, user, hold):
    ui.section("Images")
    ui.row("Debian 1").get_by_role("button", name="Import").click()
    expect(ui.row("Debian 1").locator("progress")).to_have_attribute("value", "50")
    ui.check("catalogue")
    hold.unlink()
    expect(ui.row("Debian 1")).to_contain_text("Imported")
    [image] = user.all("image", "images")
    assert (image["os_hash_value"], image["os_admin_user"], ui.forms) == (SHA512, "debian", 0)
    assert "os_glance_import_bytes" not in image


def test_a_url_is_imported_if_the_settings_allow_it(ui, user, mirror, webhook):
    url = f"{mirror.url}/ubuntu.img"
    ui.section("Images")
    ui.press("Import from URL")
    # This server is on a port that [image.import] does not list.
    ui.refused({"URL": webhook, "Name": MARKUP, "Format": "raw"}, "[image.import]")
    ui.refused({"URL": url, "Checksum": webhook}, "[image.import]")
    ui.refused({"Checksum": f"sha512:{SHA256}"}, "is not a SHA-256 or SHA-512 digest")
    assert user.all("image", "images") == []
    ui.submit({"Checksum": f" {SHA256.upper()} ", "Login user": "ubuntu"}, check="import-url")
    user.wait("image", "images", MARKUP, status="active", os_hash_value=SHA256, os_admin_user="ubuntu")


CHECKSUM_FILES = {
    "debian": (f"{OTHER * 2}  my-ubuntu.img\n{SHA512}  ubuntu.img\n{OTHER * 2}  untu.img\n", ""),
    "ubuntu": (f"{OTHER} *ubuntu.img.manifest\n{SHA256} *ubuntu.img\n", ""),
    "fedora": (f"-----BEGIN PGP SIGNED MESSAGE-----\nHash: SHA256\n\nSHA256 (ubuntu.img) = {SHA256}\n-----BEGIN", ""),
    "rocky": (f"# ubuntu.img: 4194304 bytes\nSHA256 (ubuntu.img) = {SHA256}\n", ""),
    "alpine": (f"{SHA512}\n", ""),
    "windows": (f"\ufeff{SHA256.upper()}  ./ubuntu.img\r\n", ""),
    "wrong": (f"{OTHER}  ubuntu.img\n", "does not match its checksum"),
    "unlisted": (f"{SHA256}  other.img\n", "no SHA-256 or SHA-512 digest for ubuntu.img"),
    "huge": ("#" * (2 << 20), "larger than 1 MiB"),
}


@pytest.mark.parametrize("style", CHECKSUM_FILES)
def test_checksum_files(user, mirror, style):
    text, problem = CHECKSUM_FILES[style]
    image = user.post("image", "/images", name=style, disk_format="raw", container_format="bare")["id"]
    method = {"name": "web-download", "uri": f"{mirror.url}/ubuntu.img"}
    user.post("image", f"/images/{image}/import", method=method | {"checksum": mirror.publish(style, text.encode())})
    user.wait("image", "images", style, status="queued" if problem else "active", size=None if problem else len(DISK))
    assert problem in user.get("image", f"/images/{image}/tasks")["tasks"][0]["message"]


def test_the_operator_replaces_or_disables_the_catalogue(start_cloud, kodiak, mirror):
    own = start_cloud()
    distros = [it["properties"]["os_distro"] for it in own.admin.get("image", "/info/catalogue")["images"]]
    assert distros == ["debian", "ubuntu", "fedora", "rocky", "alpine"]
    assert requests.get(own.admin.urls["image"] + "/info/catalogue").status_code == 401
    own.down()
    own.configure({"image_catalogue": {"file": "images.toml"}})
    good = mirror.catalogue.read_text()
    for text, problem in [
        ("\ufeff" + good.replace("\n", "\r\n"), None),
        ("", "missing field `image`"),
        (good * 2, 'two images are named "debian-1"'),
        (good.replace("login_user", "user"), "unknown field `user`"),
        (good.replace("os_distro", "name"), "name is not a property"),
    ]:
        (own.data / "images.toml").write_text(text)
        done = subprocess.run([KODIAK, "config", "check", own.data / "kodiak.toml"], capture_output=True, text=True)
        assert bool(done.returncode) == bool(problem) and (problem or "") in done.stdout + done.stderr, done
    own.configure({"image_catalogue": {"enabled": False}})
    own.up()
    assert own.admin.get("image", "/info/catalogue") == {"images": []}
    kodiak("launch", "debian", "web", "--data", own.data, fails='no image "debian"')


def test_the_size_follows_the_image_and_the_command_is_equivalent(ui, user, shell):
    user.image("large", min_disk=30)
    ui.section("Servers")
    ui.press("Launch server")
    for image, size in [("Debian", (1, 512, 1)), ("large", (2, 4096, 40)), ("Ubuntu", (1, 2048, 20))]:
        ui.fill({"Image": image})
        for label, value in zip(["vCPUs", "Memory (MiB)", "Disk (GiB)"], size, strict=True):
            expect(ui.dialog.get_by_label(label)).to_have_value(str(value))
    ui.refused({"Name": f"-{MARKUP}"}, "paste a public key")
    ui.refused({"Public key": "-----BEGIN OPENSSH PRIVATE KEY-----"}, "This is a private key")
    ui.refused({"Public key": PUBLIC_KEY, "Flavor": "m1.tiny"}, "4 GiB of disk. Use m1.small")
    assert len(user.all("image", "images")) == 1
    ui.fill({"Flavor": "m1.medium", "Number of servers": 2, "User data": "#!/bin/sh\necho 'a'"})
    shell(ui.command().replace("kodiak", KODIAK, 1), **variables(user))
    assert user.find("compute", "servers", f"-{MARKUP}-2")["flavor"]["original_name"] == "m1.medium"
    assert len(addresses(user)) == 2


def test_a_member_launches_any_size_and_never_from_a_snapshot_by_default(ui, user, shell):
    user.image("base")
    user.image("of-another-server", image_type="snapshot")
    ui.section("Servers")
    ui.press("Launch server")
    expect(ui.dialog.get_by_label("Image", exact=True).locator(":checked")).to_have_text("base")
    ui.refused({"Name": "typed", "Public key": PUBLIC_KEY, "vCPUs": 21}, "cores")
    ui.fill({"vCPUs": 3, "Memory (MiB)": 700, "Disk (GiB)": 2})
    ui.check("launch-size")
    shell(ui.command().replace("kodiak", KODIAK, 1), **variables(user))
    ui.submit({"Name": "clicked"})
    for name in "typed", "clicked":
        user.wait("compute", "servers", name, status="ACTIVE")
        assert user.find("compute", "servers", name)["flavor"]["original_name"] == "custom.3c.700m.2g"


def test_a_highly_available_server_gets_its_disk_in_the_store(start_cloud, open_browser, shell, kodiak):
    own = start_cloud(TEST_DRIVER)
    user = own.member()
    user.image("small")
    ui = open_browser(own).log_in(user)
    ui.section("Servers")
    ui.press("Launch server")
    ui.fill({"Name": "typed", "Public key": PUBLIC_KEY, "Highly available": True})
    shell(ui.command().replace("kodiak", KODIAK, 1), **variables(user))
    ui.submit({"Name": "clicked"})
    for name in "typed", "clicked":
        user.wait("compute", "servers", name, status="ACTIVE", metadata={"HA_Enabled": "True"})
    assert [it["volume_type"] for it in user.all("block-storage", "volumes")] == ["object-store"] * 2
    smallest = {"name": "scratch", "ram": 64, "vcpus": 1, "disk": 1, "OS-FLV-EXT-DATA:ephemeral": 1}
    own.admin.post("compute", "/flavors", flavor=smallest)
    kodiak("launch", "--ha", "small", "default", **variables(user))
    assert user.find("compute", "servers", "default")["flavor"]["original_name"] == "m1.tiny"


def test_ssh_waits_for_a_server_that_is_starting(cloud, user, kodiak):
    kodiak("launch", "debian", "web", "--no-network", **variables(user))
    server = user.find("compute", "servers", "web")["id"]
    user.post("compute", f"/servers/{server}/action", **{"os-stop": None})
    user.wait("compute", "servers", "web", status="SHUTOFF")
    kodiak("ssh", "web", fails="is not running", **variables(user))
    # A server without a guest starts at once, so the test sets the state itself.
    with closing(sqlite3.connect(cloud.data / "control.db", timeout=60)) as db, db:
        db.execute("UPDATE compute_servers SET task_state = 'powering-on' WHERE id = ?", [server])
    started = time.monotonic()
    kodiak("ssh", "--wait", "3s", "web", fails="is still starting", **variables(user))
    assert time.monotonic() - started >= 3


def test_a_launch_outlives_its_tab_unless_it_is_cancelled(cloud, ui, user, log_in, hold):
    launch(ui, "unwanted")
    ui.press("Cancel launch")
    ui.at("Servers")
    launch(ui, MARKUP)
    expect(ui.main.locator("progress")).to_have_attribute("value", "50")
    ui.check("launch-waiting")
    pending = ui.page.url.rsplit("/", 1)[1]

    other = cloud.member()
    theirs = log_in(other)
    assert post(theirs, f"/forms/launches/dismiss?id={pending}") == theirs.goto(f"/launches/{pending}").status == 404
    assert requests.get(ui.page.url, allow_redirects=False).headers["location"].startswith("/login")
    cloud.grant(other.name, user.project, "reader")
    theirs.goto(f"/p/{user.project_id}/launches/{pending}")
    assert post(theirs, f"/p/{user.project_id}/forms/launches/dismiss?id={pending}") == 403

    ui.page.close()
    hold.unlink()
    until(lambda: addresses(user), "the floating IP")
    [server] = user.all("compute", "servers")
    assert server["name"] == MARKUP and len(user.all("image", "images")) == 1
    expect(theirs.page).to_have_url(re.compile(f"/servers/{server['id']}$"))


def test_a_launch_outlives_its_token(start_cloud, open_browser, kodiak, mirror, hold):
    own = mirror.supply(start_cloud(), TEST_DRIVER | {"identity": {"token_life": 15}})
    ui = open_browser(own).log_in(own.admin)
    launch(ui, "web")
    ui.page.close()
    with ThreadPoolExecutor() as pool:
        command = pool.submit(kodiak, "launch", "debian", "db", KODIAK_DATA=own.data)
        for _ in range(2):
            later = User(own, "admin", own.admin.password, "admin")
            until(lambda user=later: not user.call("GET", "image", "/images", check=False).ok, "a token to expire")
        hold.unlink()
        command.result()
    until(lambda: len(addresses(User(own, "admin", own.admin.password, "admin"))) == 2, "both floating IPs")


def test_a_damaged_download_starts_no_server_and_can_be_repeated(ui, user, mirror, kodiak):
    mirror.publish("alpine.img", DISK[::-1])
    hold = mirror.hold("alpine.img")
    launch(ui, "web", Image="Alpine")
    hold.unlink()
    expect(ui.main.get_by_role("alert")).to_contain_text("does not match its checksum")
    ui.section("Servers")
    expect(ui.row("web")).to_contain_text("does not match its checksum")
    ui.check("launch-failed")
    ui.press("Dismiss")
    expect(ui.row("web")).to_have_count(0)
    ui.section("Images")
    ui.follow("alpine-1")
    expect(ui.main.get_by_role("alert")).to_contain_text("does not match its checksum")
    kodiak("launch", "alpine", "web", fails="does not match its checksum", **variables(user))
    assert user.all("compute", "servers") == []
    mirror.publish("alpine.img", DISK)
    kodiak("launch", "alpine", "web", **variables(user))
    assert len(user.all("image", "images")) == 1


def test_the_card_says_why_a_server_is_unreachable_and_fixes_it(cloud, ui, user, log_in, kodiak):
    rule = {"security_group_id": user.find("network", "security-groups", "default")["id"], "direction": "ingress"}
    for narrowed in ({"ethertype": "IPv6"}, {"remote_ip_prefix": "10.0.0.0/24"}):
        user.post("network", "/security-group-rules", security_group_rule=rule | narrowed)
    card = ui.main.get_by_role("region", name="Connect")
    cloud.admin.call("PUT", "network", f"/quotas/{user.project_id}", json={"quota": {"floatingip": 0}})
    launch(ui, "web")
    expect(card.get_by_role("alert")).to_contain_text("floatingip")
    ui.check("connect-failed")
    kodiak("ssh", "web", fails="--allow", **variables(user))
    cloud.admin.call("DELETE", "network", f"/quotas/{user.project_id}")
    server = user.find("compute", "servers", "web")["id"]
    assert post(log_in(cloud.member()), f"/forms/launches/allow_ssh?id={server}") == 404
    ui.press("Allow SSH")
    ui.submit()
    expect(card.locator("pre")).to_have_text(re.compile("^kodiak ssh --project '.*' web$"))
    rules = user.find("network", "security-groups", "kodiak-ssh")["security_group_rules"]
    assert [(it["direction"], it["port_range_min"], it["port_range_max"]) for it in rules] == [("ingress", 22, 22)]


def tunnel(user, address):
    headers = {"Connection": "upgrade", "Upgrade": "kodiak-ssh"}
    return user.call("GET", "network", f"/floatingips/{address['id']}/ssh", check=False, headers=headers).status_code


def test_only_the_projects_members_get_a_tunnel(cloud, user, kodiak):
    kodiak("launch", "debian", "web", **variables(user))
    [address], other = addresses(user), cloud.member()
    cloud.grant(other.name, user.project, "reader")
    reader = User(cloud, other.name, other.password, user.project)
    # 503, because this cloud has no guests.
    assert [tunnel(it, address) for it in (user, other, reader, cloud.admin)] == [503, 404, 403, 403]
    assert requests.get(f"{user.urls['network']}/floatingips/{address['id']}/ssh").status_code == 401
    user.call("PUT", "network", f"/floatingips/{address['id']}", json={"floatingip": {"port_id": None}})
    assert tunnel(user, address) == 400


def test_an_address_on_another_external_network_gets_plain_ssh_and_no_tunnel(cloud, ui, user):
    outside = cloud.admin.post("network", "/networks", network={"name": "lab", "router:external": True})["network"]
    cloud.admin.post("network", "/subnets", subnet={"network_id": outside["id"], "cidr": "198.51.100.0/24"})
    network = user.post("network", "/networks", network={"name": "own"})["network"]
    subnet = user.post("network", "/subnets", subnet={"network_id": network["id"], "cidr": "10.4.0.0/24"})["subnet"]
    router = user.post("network", "/routers", router={"external_gateway_info": {"network_id": outside["id"]}})["router"]
    user.call("PUT", "network", f"/routers/{router['id']}/add_router_interface", json={"subnet_id": subnet["id"]})
    launch(ui, "web")
    expect(ui.main.locator(".connect pre")).to_contain_text("ssh debian@198.51.100.")
    ui.check("connect-direct")
    assert tunnel(user, *addresses(user)) == 409


def test_concurrent_launches_get_their_own_addresses_and_reuse_free_ones(user, kodiak):
    def launch_all(*names):
        with ThreadPoolExecutor() as pool:
            outputs = pool.map(lambda name: kodiak("launch", "debian", name, "--json", **variables(user)), names)
            return [json.loads(output)[0] for output in outputs]

    first = launch_all("a", "b", "c")[0]
    kodiak("launch", "debian-1", "by-name", "--no-network", **variables(user))
    kinds = ("networks", "routers", "security-groups")
    assert [len(user.all("network", kind, project_id=user.project_id)) for kind in kinds] == [1, 1, 2]
    reserved = {"floating_network_id": addresses(user)[0]["floating_network_id"]}
    reserved = user.post("network", "/floatingips", floatingip=reserved)["floatingip"]["floating_ip_address"]
    user.call("DELETE", "compute", f"/servers/{first['id']}")
    user.gone("compute", "servers", "a")
    taken = {it["address"] for it in launch_all("d", "e")}
    assert first["address"] in taken and reserved not in taken and len(addresses(user)) == 4


def test_on_the_node_a_launch_needs_no_settings_and_ignores_other_projects_images(cloud, user, kodiak, tmp_path):
    theirs = user.image("debian", tags=["catalogue:debian-1"])
    (tmp_path / ".local/share").mkdir(parents=True)
    (tmp_path / ".local/share/kodiak").symlink_to(cloud.data)
    (tmp_path / "script").write_bytes("#!/bin/sh\r\ntrue\r\n".encode("utf-16"))
    (tmp_path / "key").write_text(f"\ufeff\r\n{PUBLIC_KEY}\r\n")
    assert kodiak("launch", "debian", "web", "--user-data", "script", "--key", "key").endswith("  kodiak ssh web\n")
    server = cloud.admin.find("compute", "servers", "web")
    assert server["image"]["id"] != theirs and list(server["addresses"]) == ["private"]
    assert base64.b64decode(server["OS-EXT-SRV-ATTR:user_data"]) == b"#!/bin/sh\ntrue\n"
    kodiak("launch", "debian", "web", fails='a server named "web" exists')
    user.image("debain")
    kodiak("launch", "debain", "db", fails="ubuntu-1")
    kodiak("ssh", "we", fails="Choose one of: web")
    kodiak("launch", "debian", "db", "--project", user.project, fails="no role")
    cloud.grant("admin", user.project, "member")
    kodiak("launch", "debian", "db", "--project", user.project, "--no-network")
    assert user.find("compute", "servers", "db")["image"]["id"] == theirs


def test_credentials_come_from_files_variables_or_the_terminal(cloud, user, kodiak, tmp_path):
    logged_in, file = 'This project has no server "web"', tmp_path / "clouds.yaml"
    head = f"clouds:\n  kodiak:\n    auth:\n      auth_url: {variables(user)['OS_AUTH_URL']}/\n"
    kodiak("ssh", "web", fails="found no credentials")
    kodiak("ssh", "web", fails="refused the login", **variables(user) | {"OS_PASSWORD": "wrong"})

    path = f"/users/{user.id}/application_credentials"
    made = user.post("identity", path, application_credential={"name": "cli", "secret": "0012345678901234"})
    keys = [f"      application_credential_{it}: {made['application_credential'][it]}\n" for it in ("id", "secret")]
    file.write_text("\ufeff" + head + "".join(keys), newline="\r\n")
    kodiak("ssh", "web", "--project", user.project, fails=logged_in)
    file.write_text(head + "".join(keys) + "  broken: [")
    assert "0012345" not in kodiak("ssh", "web", fails="cannot parse ./clouds.yaml")

    file.write_text(f"{head}      user_id: {user.id}\n      project_id: {user.project_id}\n")
    kodiak("ssh", "web", fails="set OS_PASSWORD")
    keyboard, terminal = pty.openpty()
    options = {"cwd": tmp_path, "env": {"HOME": tmp_path}, "stdin": terminal, "stderr": subprocess.PIPE}
    with subprocess.Popen([KODIAK, "ssh", "web"], **options) as process:
        assert process.stderr.read(8) == b"Password"
        os.write(keyboard, f"{user.password}\n".encode())
        assert logged_in in process.stderr.read().decode()
    os.close(keyboard)
    os.close(terminal)
    (tmp_path / "secure.yaml").write_text(f"clouds: {{kodiak: {{auth: {{password: {user.password}}}}}}}")
    kodiak("ssh", "web", fails=logged_in, OS_CLOUD="kodiak")


@pytest.mark.parametrize("is_used", [False, True])
def test_a_new_project_has_a_network_that_goes_with_it_unless_it_is_used(cloud, log_in, is_used):
    def owned():
        return [it for kind in ("networks", "routers") for it in cloud.admin.all("network", kind, project_id=project)]

    ui, name = log_in(cloud.admin), f"team {is_used}"
    ui.goto(f"/p/{cloud.admin.project_id}/projects")
    ui.press("Create project")
    ui.submit({"Name": name}, check="project-create")
    ui.at(name)
    project = cloud.admin.find("identity", "projects", name)["id"]
    network, router = owned()
    [interface] = cloud.admin.all("network", "ports", network_id=network["id"])
    assert (interface["device_id"], interface["project_id"]) == (router["id"], project)
    assert router["external_gateway_info"]
    if is_used:
        cloud.admin.post("network", "/ports", port={"network_id": network["id"]})
    ui.choose("Delete")
    ui.submit()
    assert len(owned()) == (2 if is_used else 0)
