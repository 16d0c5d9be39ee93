"""Restarts that clients do not notice. tests/cluster/test_readiness.py has the cases that need a firewall."""

import http.client
import json
import signal
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import pytest
from framework import TIMEOUT, Api, ReservedPort, wait_until
from framework.workloads import Ledger
from rolling import Load, balanced_cluster, both_layouts, readiness, wait_until_ready

YES = (0, 200, 200)
NO = (2, 412, 412)


def may_stop(node):
    """The command's exit code, and the statuses of the two routes."""
    command = node.cli("node", "may-stop", "--json", check=False)
    route = node.health("/may-stop")
    for verdict in json.loads(command.stdout), route.json():
        assert verdict["may_stop"] == route.ok == (not verdict["reasons"]), verdict

    minio = Api(node.endpoints()["s3"]["url"]).send("GET", "/minio/health/cluster?maintenance=true")
    return command.returncode, route.status_code, minio.status_code


@pytest.mark.long
@both_layouts
def test_a_rolling_restart_paced_by_readiness_fails_no_request(new_node, root, layout):
    with balanced_cluster(new_node, root, layout) as (cluster, haproxy), Load(haproxy, cluster[0]) as load:
        load.wait_for_requests()
        for requests_while_down in 50, 0:
            for node in cluster:
                node.stop()
                load.wait_for_requests(requests_while_down)
                begun = time.monotonic()
                wait_until_ready(node.up())
                print(f"{node.name} was ready after {time.monotonic() - begun:.1f} s")

        load.wait_for_requests()
        haproxy.assert_nothing_was_retried()


def test_a_node_may_stop_only_while_the_others_run(new_cluster):
    first, second, third = new_cluster(3)
    first.cli("node", "may-stop", "--wait", "100s")
    assert may_stop(first) == YES

    assert "Warning" not in third.cli("down").stderr
    third.process.wait(TIMEOUT)
    assert "reporting unready" not in third.log_text(), "no load balancer has checked this node"
    assert may_stop(first) == NO
    refused = first.cli("node", "may-stop", "n2", "--wait", "1s", check=False)
    assert refused.returncode == 2 and "Node n3 is down" in refused.stdout

    with ThreadPoolExecutor() as pool:
        route = pool.submit(first.health, "/may-stop?wait=100s")
        command = pool.submit(first.cli, "node", "may-stop", "--wait", "100s")
        third.up()
    assert route.result().ok and command.result().stdout == "Node n1 may stop.\n"

    third.process.send_signal(signal.SIGSTOP)
    assert "Node n3 is down" in second.cli("down").stderr


@pytest.mark.long
def test_the_last_proxy_may_not_stop(new_cluster):
    first, *others = new_cluster(3)
    for node in others:
        assert "drain = 40" in node.config.read_text()
        node.config.write_text('roles = ["storage"]\n' + node.config.read_text())
        wait_until_ready(node.restart())

    first.cli("node", "may-stop", "n2", "--wait", "100s")
    assert "No other node with the proxy role" in first.cli("node", "may-stop", check=False).stdout


def test_a_standalone_node_may_not_stop_and_bad_questions_are_refused(new_node):
    node = new_node().up("--services", "none", "--devices", 1)
    assert may_stop(node) == NO

    unknown = node.cli("node", "may-stop", "n9", check=False)
    assert unknown.returncode == 1 and "there is no node n9" in unknown.stderr
    for query in "wait=soon", "wait=11m", "node=n2":
        assert node.health(f"/may-stop?{query}").status_code == 400
    assert "Warning" not in node.cli("down").stderr


def test_a_stopping_member_reports_unready_then_serves_and_finishes_its_requests(new_cluster):
    [node] = new_cluster(1, init=("--replicas", 1), settings={"cluster": {"shutdown_delay": "1h"}})
    swift = node.swift()
    assert swift("PUT", "/kept").headers["Connection"] == "keep-alive"
    url = urlsplit(swift.url)
    upload = http.client.HTTPConnection(url.netloc, timeout=TIMEOUT)
    upload.request("PUT", f"{url.path}/kept/slow", b"first ", swift.headers | {"Content-Length": "10"})

    node.process.terminate()
    wait_until("the node is unready", lambda: readiness(node) == "the node is stopping")
    assert node.health("/readyz").status_code == 503
    assert swift("PUT", "/kept/late", data=b"late").headers["Connection"] == "close"

    def refuses_connections():
        with socket.socket() as probe:
            return probe.connect_ex((url.hostname, url.port)) != 0

    node.process.terminate()
    wait_until("the second signal closes the listener", refuses_connections)
    upload.send(b"half")
    assert upload.getresponse().status == 201
    assert node.process.wait(TIMEOUT) == 0


@pytest.mark.long
def test_a_ready_node_has_caught_up_and_no_dead_node_keeps_it_waiting(new_cluster):
    first, second, third = cluster = new_cluster(3, devices=2, init=("--erasure", "4+2"))
    ledger = Ledger(first, seed=1)
    third.kill()
    ledger.write(first)

    # The catch-up then takes some seconds.
    wait_until_ready(third.configure("storage.repair", rate=200_000).up())
    second.kill()
    assert ledger.unreadable(first) == {}

    # These writes cannot be repaired on n2 while n3 is away.
    ledger.write(first)
    third.process.send_signal(signal.SIGSTOP)
    wait_until_ready(first, second.up())

    for node in cluster:
        node.kill()
    with ThreadPoolExecutor() as pool:
        wait_until_ready(*pool.map(lambda node: node.up(), cluster))
    assert ledger.unreadable(first) == {}


@pytest.mark.long
@pytest.mark.parametrize("old_address", ["refuses", "hangs", "belongs to another node"])
def test_peers_reach_a_moved_node_although_its_name_gives_the_old_address(new_cluster, old_address):
    first, second, third = new_cluster(3)
    with ReservedPort() as new, ReservedPort() as closed, socket.create_server(("127.0.0.1", 0)) as silent:
        stale = {
            "refuses": closed.address,
            "hangs": f"127.0.0.1:{silent.getsockname()[1]}",
            "belongs to another node": first.endpoints()["cluster"],
        }
        first.configure("cluster.peers", n3=stale[old_address].replace("127.0.0.1", "localhost")).restart()

        wait_until_ready(third.configure("cluster", listen=new.address).restart())
        second.kill()

        swift = first.swift()
        swift("PUT", "/moved")
        swift("PUT", "/moved/block", data=bytes(300_000))
        assert [member["up"] for member in first.status()["members"]] == [True, False, True]


@pytest.mark.long
def test_the_services_of_a_stopping_node_ask_clients_to_reconnect(new_node):
    node = new_node().up("--services", "image,volume").configure("cluster", shutdown_delay="1h").restart()
    token = node.admin_token()
    services = [node.keystone(token), node.glance(token), node.cinder(token)]
    assert all(api.send("GET").headers.get("Connection") != "close" for api in services)

    node.process.terminate()
    wait_until("the node is unready", lambda: readiness(node) == "the node is stopping")
    assert [api.send("GET").headers.get("Connection") for api in services] == ["close"] * 3
    node.stop()
