"""`kodiak usage`, `kodiak trace` and `kodiak top` cover every node, or name those that they miss."""

import json
import random
import signal
from collections import Counter

import pytest
from framework import wait_until
from overrides import refusal
from watching import problems, usage, watching


def sums(top, table, field):
    total = Counter()
    for update in top.records():
        total.update({row["name"]: row[field] for row in update[table]["rows"]})
    return total


def test_every_node_is_counted_or_named(new_cluster):
    first, second, third = nodes = new_cluster(3)
    first.s3().create_bucket(Bucket="photos")
    clients = [(node.name, node.s3(), node.swift()) for node in nodes]

    with watching(first, "trace", "--json") as trace:
        with watching(second, "top", "--json", "--sort", "bytes") as top:
            for name, s3, swift in clients:
                s3.put_object(Bucket="photos", Key=name, Body=bytes(1000))
                swift("GET", "/photos/n1")
            wait_until("top has all", lambda: sums(top, "callers", "requests") == {"kodiak:admin": 6})

            bucket = "AUTH_kodiak/photos"
            assert sums(top, "keys", "requests") == {f"{bucket}/n1": 4, f"{bucket}/n2": 1, f"{bucket}/n3": 1}
            assert sums(top, "buckets", "received_bytes") == sums(top, "buckets", "sent_bytes") == {bucket: 3000}
            used = {
                disk["name"]
                for update in top.records()
                for disk in update["disks"]
                if disk["calls"] and disk["sync_us"]
            }
            assert sorted(name[:2] for name in used) == ["n1", "n2", "n3"]

        for node in nodes:
            put = trace.find(node=node.name, key=node.name, operation="PutObject")
            assert {disk["name"] for disk in put["disks"] if disk["kind"] == "write"} == used
        slowest = first.cli("trace", "--slowest", "--json").stdout.splitlines()
        assert {json.loads(line)["node"] for line in slowest} == {"n1", "n2", "n3"}
        wait_until("the totals arrive", lambda: usage(first, "--bucket", "photos")["total"]["bytes"] == 3000)

        third.kill()
        missing = "Node n3 is missing: it does not respond"
        trace.wait_for(missing)
        assert missing in first.cli("trace", "--slowest").stdout
        assert missing in first.cli("top", "--count=1", "--interval=1s").stdout
        assert "Node n3: it does not respond" in first.cli("usage").stdout
        report = usage(first, "--bucket", "photos")
        assert (list(problems(report)), report["total"]["disk_bytes"]) == (["n3"], 9000)

        third.up()
        trace.wait_for("Node n3 is traced again")
        third.swift()
        trace.find(node="n3", operation="Login")

    second.kill()
    third.kill()
    error = refusal(first, "usage")
    assert "Node n2" in error and "Node n3" in error
    partial = first.cli("usage", "--account", "AUTH_kodiak", "--json", check=False)
    report = json.loads(partial.stdout)
    assert (partial.returncode, report["total"], list(report["unreadable_accounts"])) == (1, None, ["AUTH_kodiak"])


@pytest.mark.long
def test_a_hung_node_and_its_disk_are_named(new_cluster):
    first, second, _ = new_cluster(3)
    s3 = first.s3()
    s3.create_bucket(Bucket="photos")

    with watching(first, "trace", "--json") as trace, watching(first, "top", "--json") as top:
        second.process.send_signal(signal.SIGSTOP)
        s3.put_object(Bucket="photos", Key="k", Body=b"x")
        trace.wait_for("Node n2 is missing")
        second.process.send_signal(signal.SIGCONT)
        trace.wait_for("Node n2 is traced again")

        writes = [disk for disk in trace.find(key="k")["disks"] if disk["kind"] == "write"]
        [stalled] = [disk["name"] for disk in writes if disk.get("unfinished")]
        assert stalled.startswith("n2/")

        def is_blamed(disks):
            return any(disk["name"] == stalled and disk["longest_call_us"] > 1e6 for disk in disks)

        wait_until("top lists it first", lambda: [update["disks"][0] for update in top.records()], accept=is_blamed)


@pytest.mark.long
def test_the_space_on_disk_is_what_the_devices_wrote(new_cluster):
    nodes = new_cluster(3, devices=2)
    # This also raises the first policy to five replicas.
    nodes[0].cli("cluster", "policy", "add", "cold", "--erasure", "4+2")
    nodes.wait_until_settled()
    swift = nodes[0].swift()
    body = random.Random(1).randbytes(8 << 20)

    def written():
        lines = [line for node in nodes for line in node.health("/metrics").text.splitlines()]
        return sum(int(line.split()[1]) for line in lines if line.startswith("kodiak_device_written_bytes_total"))

    def check(bucket, expected, headers):
        before = written()
        swift("PUT", f"/{bucket}", headers=headers)
        swift("PUT", f"/{bucket}/k", data=body)
        wait_until("usage has it", lambda: usage(nodes[1], "--bucket", bucket)["total"]["disk_bytes"] == expected)
        wait_until("the devices have it", written, accept=lambda now: now - before == pytest.approx(expected, rel=0.05))

    check("replicated", 40 << 20, {})
    check("coded", 12 << 20, {"X-Storage-Policy": "cold"})
