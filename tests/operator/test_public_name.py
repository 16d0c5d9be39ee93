"""The host in a node's URLs, and the commands that `kodiak up` prints."""

import json
import os
import shlex
import socket
import ssl
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import requests
from nodes import TIMEOUT, Api

#: It resolves nowhere, as a public name often does not on the server itself.
NAME = "cloud.invalid"


def local(url):
    return url.replace(urlsplit(url).hostname, "127.0.0.1", 1)


def published_urls(node, **options):
    """Every URL of endpoints.json and the catalog."""
    endpoints = node.endpoints()
    login, domain = endpoints["identity"], {"domain": {"id": "default"}}
    user = {"name": "admin", "password": login["password"], **domain}
    identity = {"methods": ["password"], "password": {"user": user}}
    auth = {"identity": identity, "scope": {"project": {"name": "admin", **domain}}}
    token = Api(local(login["auth_url"]))("POST", "/auth/tokens", json={"auth": auth}, **options).json()["token"]
    assert login["auth_url"] in (node.folder / "clouds.yaml").read_text()
    assert login["auth_url"] in (node.folder / "openrc").read_text()
    urls = [word for word in json.dumps([endpoints, token["catalog"]]).split('"') if "://" in word]
    assert len(urls) > 30
    return urls


def test_the_name_is_in_every_url_and_the_certificate(new_node):
    node = new_node().up("--devices", 1)
    assert "--name has no effect" in node.cli("up", "--name", NAME).stderr
    node.stop()
    node.up("--name", NAME, "--tls")
    assert "listens only on 127.0.0.1" in node.log_text()
    node.stop()
    endpoints = node.up().endpoints()
    ca_file = endpoints["ca_file"]
    assert {urlsplit(url).hostname for url in published_urls(node, verify=ca_file)} == {NAME}
    again = node.cli("up", "--name", NAME, "--listen", "127.0.0.1:0")
    assert "Warning" not in again.stderr and "127.0.0.1" not in again.stdout
    with socket.create_connection(("127.0.0.1", urlsplit(endpoints["s3"]["url"]).port), TIMEOUT) as connection:
        ssl.create_default_context(cafile=ca_file).wrap_socket(connection, server_hostname=NAME).close()

    # Commands and the dashboard do not depend on the name.
    node.cli("key", "list")
    node.cli("cluster", "watch", "--timeout", 60)
    assert "cannot" not in node.cli("cluster", "status").stdout
    with requests.Session() as browser:
        browser.trust_env, browser.verify, url = False, ca_file, local(endpoints["dashboard"])
        form = {"user": "admin", "password": endpoints["identity"]["password"], "next": "/account"}
        page = browser.post(f"{url}/login", data=form, headers={"Origin": url}, timeout=TIMEOUT)
        assert endpoints["s3"]["url"] in page.text and "127.0.0.1" not in page.text
        for path in ["buckets", "images", "volumes", "networks", "servers", "health"]:
            assert browser.get(f"{url}/{path}", timeout=TIMEOUT).status_code == 200, path


@pytest.mark.parametrize("name", ["0.0.0.0", "::", "http://cloud", "cloud:8080"])
def test_a_name_must_be_one_host(new_node, name):
    node = new_node()
    assert "--name" in node.cli("up", "--listen", "127.0.0.1:0", "--name", name, check=False).stderr
    assert not node.folder.exists()


def test_a_wildcard_address_is_never_published(root):
    """The node runs in a network namespace of its own, with a container bridge and a LAN."""
    network = """ip link add bridge type veth peer name lan && ip link set bridge up && ip link set lan up
        ip address add 172.17.0.1/16 dev bridge && ip address add 192.0.2.10/24 dev lan
        ip route add default via 192.0.2.1 && exec "$@" """
    isolated = Path(__file__).resolve().parents[2] / "scripts/isolated"
    namespace = ["unshare", "--map-root-user", isolated, "sh", "-ec", network, "-"]
    if subprocess.run([*namespace, "true"], capture_output=True).returncode != 0:
        pytest.skip("cannot create a network namespace with a veth pair")
    script = f"""if True:
        import pathlib, nodes, test_public_name as test
        node = nodes.Node(pathlib.Path({str(root / "n1")!r})).up("--listen", "0.0.0.0:0", "--devices", 1)
        hosts = {{test.urlsplit(url).hostname for url in test.published_urls(node)}}
        assert hosts == {{"192.0.2.10"}}, hosts
        again = node.cli("up", "--listen", "0.0.0.0:0", "--image", "0.0.0.0:0")
        assert "0.0.0.0" not in again.stdout and "Warning" not in again.stderr, again
        node.s3().list_buckets()
        node.stop()"""
    subprocess.run([*namespace, sys.executable, "-c", script], cwd=Path(__file__).parent, check=True, timeout=TIMEOUT)


def test_printed_commands_work_without_access_to_the_data_folder(new_node, root):
    node = new_node("my data").up("--devices", 1, "--tls")
    sudo = {"SUDO_UID": str(os.geteuid() + 1), "SUDO_COMMAND": f"{os.environ['KODIAK']} up"}
    lines = [line.strip() for line in node.cli("up", **sudo).stdout.splitlines() if line.startswith("  ")]
    assert all("sudo -u " in line for line in lines if "my data" in line)
    # These use the exported credentials. With sudo, they would take the other user's ssh key.
    launch, ssh, listing = (line for line in lines if line.endswith((" web", " server list")))
    assert shlex.split(launch)[1:] == ["launch", "debian", "web"]
    assert shlex.split(ssh)[1:] == ["ssh", "web"]

    script = ['sudo() { shift 2; "$@"; }', *[line for line in lines if line.startswith(("sudo -u ", "export "))]]
    script += ["openstack user list -f value -c Name", f"{listing} --json"]
    environment = {"HOME": str(root), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    command = ["sh", "-ec", "\n".join(script)]
    assert subprocess.check_output(command, env=environment, text=True, timeout=TIMEOUT) == "admin\n[]\n"
