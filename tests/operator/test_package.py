"""Installs the Debian package with dpkg and uses it as the user kodiak.

systemd itself does not run: package_machine.py starts the units' commands as the units describe.
"""

import gzip
import os
import subprocess
from pathlib import Path

import pytest
import requests
from nodes import FREE_PORT, TIMEOUT, Api, wait_until, wait_until_available
from package_machine import DATA, Machine

CHECKOUT = Path(__file__).resolve().parents[2]
pytestmark = [pytest.mark.long, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]


@pytest.fixture(scope="module")
def package(tmp_path_factory):
    command = [CHECKOUT / "scripts/package", os.environ["KODIAK"], tmp_path_factory.mktemp("package")]
    environment = os.environ | {"DPKG_DEB_COMPRESSOR_TYPE": "none"}
    return Path(subprocess.run(command, env=environment, check=True, text=True, stdout=subprocess.PIPE).stdout.strip())


@pytest.fixture
def machine(root, package):
    root.chmod(0o755)
    machine = Machine(root, CHECKOUT)
    try:
        machine.run("dpkg", "--install", package)
        machine.path("/etc/default/kodiak").write_text(f'KODIAK_OPTIONS="--listen {FREE_PORT}"\n')
        yield machine
    finally:
        machine.close()
        print(machine.journal.read_text()[-4000:] if machine.journal.exists() else "")


def dashboard_page(endpoints, path):
    """Logs in with the form, and returns a page."""
    url, login = endpoints["dashboard"], endpoints["identity"]
    with requests.Session() as browser:
        browser.trust_env = False
        form = {"user": login["user"], "password": login["password"], "next": path}
        page = browser.post(f"{url}/login", data=form, headers={"Origin": url}, timeout=TIMEOUT)
        assert (page.status_code, page.url) == (200, url + path)
        return page.text


def test_the_installed_files_work(machine):
    assert ".symtab" not in machine.run("readelf", "--sections", "/usr/bin/kodiak")
    assert "libc6 (>= " in machine.run("dpkg-query", "--show", "--showformat=${Depends}", "kodiak")
    units = ["kodiak.service", "kodiak-guests.service", "kodiak-address.service", "kodiak-lan@br0.service"]
    units.append("kodiak-maintenance.service")
    warnings = machine.run("systemd-analyze", "verify", *units).splitlines()
    # Before version 254, systemd warns about this key and ignores it.
    assert [line for line in warnings if "Unknown key 'DelegateSubgroup'" not in line] == []
    assert "SUCCESS" in machine.run("promtool", "check", "rules", "/usr/share/kodiak/prometheus/alerts.yml")
    assert "Apache License" in machine.path("/usr/share/doc/kodiak/copyright").read_text()
    notices = gzip.decompress(machine.path("/usr/share/doc/kodiak/third-party-licenses.gz").read_bytes()).decode()
    assert "\ntokio v" in notices and "The LevelDB Authors" in notices

    page = machine.run("man", "--warnings", "kodiak-cluster-join", user="nobody")
    assert "--cluster-listen" in page and "EXAMPLES" in page and "warning" not in page, page
    bash = ". /usr/share/bash-completion/completions/kodiak; COMP_WORDS=(kodiak cluster jo); COMP_CWORD=2; "
    assert machine.run("bash", "-c", bash + '_kodiak kodiak jo cluster; echo "${COMPREPLY[@]}"') == "join\n"
    assert machine.run("fish", "-c", "complete -C 'kodiak cluster jo'", user="kodiak").startswith("join\t")
    zsh = "autoload compinit; compinit -D -u; autoload +X $_comps[kodiak]; functions $_comps[kodiak]"
    assert "--cluster-listen" in machine.run("zsh", "-f", "-c", zsh)


def test_the_service_runs_without_root_and_its_data_survives_a_purge(machine, package):
    node = machine.node
    assert machine.run("stat", "--format=%U %a", DATA) == "kodiak 700\n"
    assert not node.config.exists(), "the installation must leave the node free to join a cluster"
    machine.run("systemctl", "enable", "kodiak")
    machine.start()
    endpoints = node.endpoints()
    assert machine.run("ps", "-o", "user=", endpoints["pid"]) == "kodiak\n"
    node.s3().create_bucket(Bucket="installed")
    node.s3().put_object(Bucket="installed", Key="report.txt", Body=b"kept" * 100_000)
    assert "report.txt" in dashboard_page(endpoints, "/buckets/installed")
    cinder = node.cinder(node.admin_token())
    volume = wait_until_available(cinder, "volume", cinder.create("/volumes", volume={"size": 1})["id"])
    wait_until_available(cinder, "backup", cinder.create("/backups", backup={"volume_id": volume["id"]})["id"])

    secrets = [endpoints["s3"]["secret_key"], endpoints["identity"]["password"]]
    printed = machine.run("kodiak", "up", user="kodiak")
    assert all(secret in printed for secret in secrets)
    assert "Permission denied" in machine.run("cat", f"{DATA}/endpoints.json", user="nobody", check=False)

    machine.run("dpkg", "--install", package)
    assert node.endpoints()["pid"] == endpoints["pid"] and machine.service.poll() is None
    machine.stop_guests()
    machine.run("dpkg", "--purge", "kodiak")
    assert machine.run("find", "/usr/bin", "/etc/default", "/etc/systemd", "-name", "kodiak*") == ""

    machine.run("dpkg", "--install", package)
    machine.start()
    assert node.s3().get_object(Bucket="installed", Key="report.txt")["Body"].read() == b"kept" * 100_000
    machine.stop()
    journal = machine.journal.read_text()
    assert "serving" in journal and not any(secret in journal for secret in secrets)


def test_the_installed_node_can_become_a_member_of_a_cluster(machine, new_node):
    first = new_node("n1").init().up()
    addresses = ["--listen", FREE_PORT, "--cluster-listen", FREE_PORT]
    token = f"KODIAK_TOKEN={first.join_token()}"
    machine.run("env", token, "kodiak", "cluster", "join", "--node", "n2", *addresses, user="kodiak")
    machine.path("/etc/default/kodiak").write_text('KODIAK_OPTIONS=""\n')
    machine.start()
    first.s3().create_bucket(Bucket="shared")
    assert [bucket["Name"] for bucket in machine.node.s3().list_buckets()["Buckets"]] == ["shared"]
    assert "n1" in machine.run("kodiak", "cluster", "status", user="kodiak")


def test_a_guest_outlives_a_restart_and_stops_with_the_guests_unit(machine):
    node = machine.node
    machine.run("kodiak", "doctor", user="kodiak")
    machine.start()
    token = node.admin_token()
    glance = node.glance(token)
    image = glance("POST", "/images", json={"name": "guest", "disk_format": "qcow2", "container_format": "bare"}).json()
    disk = subprocess.run([CHECKOUT / "scripts/guest-image"], check=True, text=True, stdout=subprocess.PIPE).stdout
    octets = {"Content-Type": "application/octet-stream"}
    glance("PUT", f"/images/{image['id']}/file", data=Path(disk.strip()).read_bytes(), headers=octets)

    def nova():
        return Api(f"{node.endpoints()['compute']}/v2.1", {"X-Auth-Token": token})

    flavor = nova().create("/flavors", flavor={"name": "test", "ram": 128, "vcpus": 1, "disk": 1})["id"]
    server = nova().create("/servers", server={"name": "guest", "imageRef": image["id"], "flavorRef": flavor})["id"]

    def has_booted():
        state = nova()("GET", f"/servers/{server}").json()["server"]
        assert state["status"] != "ERROR", state
        console = nova().send("POST", f"/servers/{server}/action", json={"os-getConsoleOutput": {}})
        return state["status"] == "ACTIVE" and "is ready after" in console.text

    def guests():
        return machine.run("pgrep", "--uid", "kodiak", "qemu-system", check=False)

    wait_until("the guest has booted", has_booted, timeout=3 * TIMEOUT)
    before = guests()
    machine.stop()
    machine.start()
    assert before and guests() == before and has_booted()
    machine.stop_guests()
    assert machine.run("pgrep", "--list-name", "--uid", "kodiak", check=False) == ""
