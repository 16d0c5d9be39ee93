"""`kodiak up` reports the options that it cannot apply, and commands see a server of `kodiak run`."""

import json
import os
import shutil
import subprocess

import pytest
from nodes import FREE_PORT, kodiak, wait_until
from overrides import drop_in


def ignored_options(done):
    return {line.split()[1] for line in done.stderr.splitlines() if line.startswith("Warning: --")}


def test_up_names_each_option_that_has_no_effect(new_node):
    first = ("--listen", FREE_PORT, "--devices", 2, "--replicas", 2)
    node = new_node().up(*first)
    assert ignored_options(node.cli("up", *first)) == set()
    addresses = dict.fromkeys(["--listen", "--metrics", "--identity", "--image"], "127.0.0.2:0")
    others = {"--devices": 4, "--replicas": 1} | addresses
    assert ignored_options(node.cli("up", *[word for option in others.items() for word in option])) == others.keys()

    node.stop()
    node.up("--replicas", 3, "--image", "127.0.0.2:0")
    assert "--replicas 3 has no effect" in node.log_text() and "Warning: --image" not in node.log_text()
    assert node.endpoints()["image"].startswith("http://127.0.0.2:")


def test_up_after_a_failed_join_creates_no_store(new_node):
    first, second = new_node("n1").init("--devices", 1).up(), new_node("n2")
    token = first.join_token()
    join = ("cluster", "join", "--listen", FREE_PORT, "--cluster-listen", FREE_PORT, "--devices", 1, "--node")
    assert "already exists" in second.cli(*join, "n1", check=False, KODIAK_TOKEN=token).stderr
    refused = second.cli("up", "--listen", FREE_PORT, check=False)
    assert refused.returncode == 1 and "Run that command again" in refused.stderr
    assert not second.config.exists()
    second.cli(*join, "n2", KODIAK_TOKEN=token)
    assert [member["name"] for member in first.status()["members"]] == ["n1", "n2"]


def test_up_keeps_the_key_of_a_store_that_has_lost_its_configuration(new_node):
    node = new_node().up("--devices", 1)
    node.stop()
    key = (node.folder / "placement.key").read_bytes()
    node.config.unlink()
    assert "Restore that file" in node.cli("up", "--listen", FREE_PORT, check=False).stderr
    assert (node.folder / "placement.key").read_bytes() == key


def assert_commands_see(node, config):
    wait_until("status sees the server", lambda: not node.is_running or node.status()["up"])
    assert node.status()["pid"] == node.process.pid, node.log_tail()
    node.cli("key", "list")
    node.cli("cluster", "watch", "--timeout", 60)
    assert "already up" in node.cli("up").stdout
    assert "is running" in node.cli("device", "reset", "d1", check=False).stderr
    assert "another process" in kodiak("run", "--config", config, check=False).stderr
    assert "Kodiak is down" in node.cli("down").stdout
    assert node.process.wait() == 0
    assert not node.status()["up"]


@pytest.mark.parametrize("name", ["kodiak.toml", pytest.param("copy.toml", marks=pytest.mark.long)])
def test_commands_see_kodiak_run(new_node, name):
    node = new_node().up("--devices", 1)
    node.stop()
    config = node.folder / name
    config.write_text(node.config.read_text())
    node.spawn("run", "--config", config)
    assert_commands_see(node, config)


@pytest.mark.long
def test_commands_see_kodiak_run_in_a_read_only_folder(new_node):
    store, node = new_node("var").up("--devices", 1), new_node("etc")
    store.stop()
    text = store.config.read_text()
    node.folder.mkdir()
    shutil.copy(store.folder / "placement.key", node.folder)
    shutil.copytree(store.folder / "rings", node.folder / "rings")
    users = text[text.index("[[user]]"):].split("\n\n")[0]
    node.config.write_text(f"""{text[:text.index("[proxy]")]}
        [proxy]
        listen = "{FREE_PORT}"
        [metrics]
        listen = "{FREE_PORT}"
        [[storage.devices]]
        name = "d1"
        path = "{store.folder}/d1"
        {users}
    """)
    # Permissions do not stop root, so the server gets a read-only mount of its own.
    mount = 'mount --bind "$0" "$0" && mount -o remount,bind,ro "$0" && exec "$@"'
    read_only = ["unshare", "--map-root-user", "--mount", "sh", "-c", mount, str(node.folder)]
    if subprocess.run([*read_only, "true"], capture_output=True).returncode != 0:
        pytest.skip("cannot mount in a user namespace")
    with node.log.open("ab") as log:
        node.process = subprocess.Popen([*read_only, os.environ["KODIAK"], "run", "--config", node.config], stderr=log)
    record = store.folder / "d1/process.json"
    wait_until("the server has registered", record.exists)
    assert not (node.folder / "endpoints.json").exists()
    assert users.split('key = "')[1].split('"')[0] not in record.read_text()
    invalid = drop_in(node, "[proxy")
    assert node.cli("health", "--live").stdout == "live\n"
    invalid.unlink()
    assert_commands_see(node, node.config)


def test_a_stop_signal_overrules_a_restart(new_node):
    node = new_node().up()
    process = json.loads(node.cli("maintenance", "status", "--json").stdout)["nodes"][0]["process"]

    def has_restarted():
        shown = node.cli("maintenance", "status", "--json", check=False)
        return shown.returncode == 0 and json.loads(shown.stdout)["nodes"][0]["process"] != process

    node.cli("node", "restart")
    wait_until("the node has restarted", has_restarted)
    assert node.is_running

    node.cli("node", "restart")
    node.stop()
