"""A join or a first start that fails leaves a way out."""

import re

import pytest
from nodes import FREE_PORT
from probes import occupied_port

SMALL = ("--replicas", 1, "--part-power", 4)


def join(node, *options, token=None, cluster_listen=FREE_PORT):
    environment = {"KODIAK_TOKEN": token} if token else {}
    arguments = ("--node", node.name, "--cluster-listen", cluster_listen, *options)
    return node.cli("cluster", "join", *arguments, check=False, **environment)


def test_up_refuses_the_folder_of_a_failed_join(new_node):
    first = new_node().init(*SMALL).up()
    token = first.join_token()
    attempts = [
        ({"token": token[:-9]}, [], "invalid join token"),
        ({}, [], "missing join token"),
        ({"token": token}, ["--zome", 2], "unexpected argument"),
        ({"token": token}, ["--zone", "east"], "invalid value"),
        ({"token": token, "cluster_listen": "no-port"}, [], "invalid --cluster-listen"),
        ({"token": token}, ["--roles", "proxies"], "unknown role"),
        ({"token": token}, ["--roles", "proxy", "--devices", 2], "require the storage role"),
        ({"token": token}, ["--roles", "api"], "requires --proxy-url"),
        ({"token": token}, ["--roles", "api", "--proxy-url", "s3.example.net"], "invalid --proxy-url"),
        ({"token": token}, ["--roles", "proxy,api"], "PostgreSQL"),
    ]
    for number, (keywords, options, expected) in enumerate(attempts):
        node = new_node(f"new{number}")
        failed = join(node, *options, **keywords)
        assert failed.returncode != 0 and expected in failed.stderr, failed.stderr
        assert token[20:40] not in failed.stdout + failed.stderr
        assert "join" in node.cli("up", "--listen", FREE_PORT, check=False).stderr
        assert not node.config.exists()
    assert [member["name"] for member in first.status()["members"]] == [first.name]
    assert "used" in join(new_node("other"), token=token).stderr
    # The last attempt was admitted, and can be repeated with other roles.
    assert join(node, "--roles", "proxy", "--listen", "localhost:0", token=token).returncode == 0
    assert node.up().s3().list_buckets()["Buckets"] == []


def test_a_removed_node_cannot_use_its_token_again(new_node):
    first, second = new_node().init(*SMALL).up(), new_node("n2")
    token = first.join_token()
    assert join(second, token=token).returncode == 0
    first.cli("node", "remove", "n2")
    second.config.unlink()
    assert "used" in join(second, token=token).stderr


def test_a_join_with_a_used_disk_registers_nothing(new_node, root):
    first = new_node().init(*SMALL).up()
    token = first.join_token()
    (root / "used/file").mkdir(parents=True)
    assert "not empty" in join(new_node("n2"), "--device", root / "used", token=token).stderr
    assert len(first.status()["members"]) == 1
    assert join(new_node("n3"), token=token).returncode == 0


def test_a_join_leaves_an_existing_store_alone(new_node):
    node = new_node().up()
    assert "already contains a store" in join(node, token=new_node("other").init().up().join_token()).stderr
    assert not (node.folder / "cluster").exists()


def test_init_accepts_host_names(new_node):
    node = new_node()
    names = ("--listen", "localhost:0", "--cluster-listen", "localhost:0", "--metrics", "localhost:0")
    node.cli("cluster", "init", *names, *SMALL)
    assert node.up().s3().list_buckets()["Buckets"] == []


def assert_failed_start_costs_nothing(first, second, broken_config, expected):
    config = second.config.read_text()
    assert broken_config != config
    second.config.write_text(broken_config)
    failed = second.cli("up", check=False)
    assert failed.returncode != 0 and expected in failed.stderr, failed.stderr
    # A new token changes the cluster map, which needs a majority.
    first.join_token()
    assert {member["name"]: member["state"] for member in first.status()["members"]}["n2"] == "joining"
    second.config.write_text(config)


@pytest.mark.long
def test_a_failed_first_start_does_not_cost_the_majority(new_node, new_database):
    first = new_node().init(*SMALL, KODIAK_DATABASE=new_database()).up()
    second = new_node("n2").join(first)
    config = second.config.read_text()
    with occupied_port() as taken:
        address = f'"127.0.0.1:{taken.getsockname()[1]}"'
        for section in ["proxy", "metrics", "identity", "image", "volume", "dashboard"]:
            broken = re.sub(rf'(\[{section}\]\nlisten = )".*"', rf"\g<1>{address}", config)
            assert_failed_start_costs_nothing(first, second, broken, f"({section}.listen)")
        broken = config.replace("[image]\n", f"[image]\nnbd = {address}\n")
        assert_failed_start_costs_nothing(first, second, broken, "(image.nbd)")
    assert_failed_start_costs_nothing(first, second, config.replace("/kodiak_test_", "/missing_"), "does not exist")
    second.up()
    assert [member["state"] for member in first.status()["members"]] == ["active", "active"]
