"""What a new operator sees: the output of `kodiak up`, the commands that it names, and prompts."""

import contextlib
import json
import os
import select
import signal
import subprocess
import sys
import termios
from pathlib import Path

from nodes import FREE_PORT, TIMEOUT, Api, kodiak


class Terminal(contextlib.AbstractContextManager):
    """A command with a controlling terminal."""

    def __init__(self, *arguments):
        self.fd, child = os.openpty()
        command = ["setsid", "--ctty", "env", "--default-signal=INT", os.environ["KODIAK"], *map(str, arguments)]
        self.process = subprocess.Popen(
            command, stdin=child, stdout=child, stderr=child, env={"PATH": os.environ["PATH"]}
        )
        os.close(child)

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()
        os.close(self.fd)

    def read(self, until=None):
        text = b""
        # Reading fails once the command has closed the terminal.
        with contextlib.suppress(OSError):
            while not (until and until.encode() in text):
                assert select.select([self.fd], [], [], TIMEOUT)[0], text
                text += os.read(self.fd, 4096)
        return text.decode().replace("\r\n", "\n")

    def echoes(self):
        return bool(termios.tcgetattr(self.fd)[3] & termios.ECHO)


def screen(node, *options):
    with Terminal("up", "--data", node.folder, *options) as terminal:
        return terminal.read()


def paste(text, starts, then, home):
    """Runs the printed lines that have one of the starts, and then one more command."""
    script = [line for line in text.splitlines() if line.strip().startswith(starts)]
    environment = {"HOME": str(home), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    environment["AWS_EC2_METADATA_DISABLED"] = "true"
    return subprocess.check_output(
        ["sh", "-ec", "\n".join([*script, then])], env=environment, text=True, timeout=TIMEOUT
    )


def test_a_terminal_gets_a_short_screen(new_node, root):
    node = new_node("my data").up("--devices", 1, "--tls")
    short, endpoints = screen(node), node.endpoints()
    assert len(short.splitlines()) <= 18 and short.count(endpoints["s3"]["secret_key"]) == 1
    assert endpoints["dashboard"] in short and endpoints["identity"]["password"] in short and "recovery kit" in short
    piped = node.cli("up").stdout
    step = "doctor" if "Servers cannot start" in piped else "launch debian web"
    assert f"kodiak {step} --data '{node.folder}'" in short
    assert "photos" in paste(short, "export ", "aws s3 mb s3://photos", root)
    assert screen(node, "--all") == piped and "ST_AUTH" in piped


def test_an_object_store_needs_no_other_tool_for_a_bucket(new_node):
    node = new_node().up("--devices", 1, "--services", "none")
    assert "kodiak bucket create photos" in screen(node)
    assert node.cli("bucket", "list").stdout == ""
    for name in ("photos", "info"):
        node.cli("bucket", "create", name)
    for wrong in ("", "..", "photos/a", "photos?acl", "Photos", "photos"):
        assert node.cli("bucket", "create", wrong, check=False).returncode == 1, wrong
    assert [it["name"] for it in json.loads(node.cli("bucket", "list", "--json").stdout)] == ["info", "photos"]
    assert "1 replica," in node.cli("cluster", "status").stdout
    assert str(node.config) in kodiak("config", "check", KODIAK_DATA=str(node.folder)).stdout


def test_the_printed_commands_ignore_the_names_of_other_projects(new_node, root):
    node = new_node().up("--devices", 1).configure("compute.hypervisor", driver="test").restart()
    token = node.admin_token()
    neutron = Api(node.endpoints()["network"] + "/v2.0", {"X-Auth-Token": token})
    [private] = neutron("GET", "/networks?name=private").json()["networks"]
    other = node.keystone(token).create("/projects", project={"name": "other"})["id"]
    neutron.create("/networks", network={"name": "private", "project_id": other})
    neutron.create("/security-groups", security_group={"name": "kodiak-ssh", "project_id": other})
    # An image of this name takes the place of the catalogue's, so nothing is downloaded.
    glance = node.glance(token)
    image = glance("POST", "/images", json={"name": "debian", "disk_format": "raw", "container_format": "bare"}).json()
    glance("PUT", f"/images/{image['id']}/file", data=bytes(512), headers={"Content-Type": "application/octet-stream"})
    (root / ".ssh").mkdir()
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", root / ".ssh/id_ed25519"], check=True)

    program = Path(os.environ["KODIAK"]).resolve()
    starts = ("export OS_", f"{program} launch", f"{program} server list")
    name, status, *_, server = paste(node.cli("up").stdout, starts, "", root).splitlines()[-1].split()

    assert (name, status) == ("web", "ACTIVE")
    assert [it["network_id"] for it in neutron("GET", f"/ports?device_id={server}").json()["ports"]] == [private["id"]]
    groups = neutron("GET", "/security-groups?name=kodiak-ssh").json()["security_groups"]
    has_ssh = {it["project_id"]: 22 in [rule["port_range_min"] for rule in it["security_group_rules"]] for it in groups}
    assert has_ssh == {private["project_id"]: True, other: False}


def test_logs_prints_the_log_of_a_background_node(new_node):
    node = new_node()
    assert "standard error" in node.cli("logs", check=False).stderr
    node.cli("up", "-d", "--listen", FREE_PORT, "--services", "none")
    node.cli("down")
    log = (node.folder / "kodiak.log").read_text()
    assert node.cli("logs").stdout == log
    with Terminal("logs", "-f", "-n", 1, "--data", node.folder) as terminal:
        assert terminal.read("\n").splitlines() == log.splitlines()[-1:]
        with (node.folder / "kodiak.log").open("a") as file:
            file.write("later\n")
        assert terminal.read("\n") == "later\n"


def test_the_passphrase_prompt_restores_the_echo(new_node, root):
    node = new_node().up("--devices", 1, "--services", "none")
    create = ("recovery", "create", root / "kit", "--data", node.folder)
    for keys, status in ((b"half\x03", -signal.SIGINT), (b"\x04", 1)):
        with Terminal(*create) as terminal:
            terminal.read("Passphrase: ")
            assert not terminal.echoes()
            os.write(terminal.fd, keys)
            assert terminal.process.wait(TIMEOUT) == status and terminal.echoes()
    with Terminal(*create) as terminal:
        for prompt, keys in (("Passphrase: ", "곰 secret word\r"), ("Repeat it: ", "곰 secret worm\x7fd\r")):
            assert "secret" not in terminal.read(prompt)
            os.write(terminal.fd, keys.encode())
        assert terminal.process.wait(TIMEOUT) == 0 and terminal.echoes()
    node.stop()
    new_node("n2").cli("recovery", "restore", root / "kit", node.folder / "d1", KODIAK_PASSPHRASE="곰 secret word")
