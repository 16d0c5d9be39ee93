"""Small object stores, their contents, and the faults of faults.c."""

import json
import random
import re
import subprocess
from pathlib import Path

from framework import Cluster, Node
from probes import health

DAY = 86400
SEED = 7
#: The largest is stored in blocks, and the others inside their records.
SIZES = (0, 100, 20_000, 300_000)

# Older tests call these methods as functions.
configure = Node.configure
swift = Node.swift


def fill(node, container="filled", policy="Policy-0", count=40):
    api, draw = swift(node), random.Random(SEED)
    api("PUT", f"/{container}", headers={"X-Storage-Policy": policy})
    objects = {f"/{container}/{number}": draw.randbytes(SIZES[number % len(SIZES)]) for number in range(count)}
    for path, content in objects.items():
        api("PUT", path, data=content)
    return objects


def assert_stored(node, objects):
    api = swift(node)
    assert [path for path, content in objects.items() if api("GET", path).content != content] == []
    containers = {path.split("/")[1] for path in objects}
    assert {f"/{it}/{name}" for it in containers for name in api("GET", f"/{it}").text.split()} == set(objects)


def refusal(node, *arguments):
    before = node.config.read_text()
    done = node.cli(*arguments, check=False)
    assert done.returncode != 0, done.stdout
    assert node.config.read_text() == before
    return done.stderr


def faulty(node):
    """The environment in which `fault` affects the node."""
    library, folder = node.folder.with_name("faults.so"), node.folder.with_suffix(".faults")
    if not library.exists():
        source = Path(__file__).with_name("faults.c")
        subprocess.run(["cc", "-Wall", "-Werror", "-shared", "-fPIC", "-o", library, source], check=True)
    folder.mkdir(exist_ok=True)
    return {"LD_PRELOAD": str(library), "FAULTS": str(folder)}


def fault(node, **faults):
    """`None` ends a fault."""
    folder = Path(faulty(node)["FAULTS"])
    for name, value in faults.items():
        (folder / "next").symlink_to(str(value))
        (folder / "next").rename(folder / name)


def cluster(new_node, count=3, devices=1, sections=()):
    """Running nodes with three replicas and quick repair, which `fault` can affect."""
    members = Cluster(new_node, devices=devices, settings=dict(sections))
    for _ in range(count):
        node = members.add()
        node.up(**faulty(node))

    members.wait_until_settled()
    return members.nodes


def summary(node):
    """The output of `kodiak status`, however full the disk of this machine is."""
    done = node.cli("status", "--max-used", 100, "--json", check=False)
    assert done.stdout, done.stderr
    status = json.loads(done.stdout)
    assert done.returncode == {"degraded": 2, "critical": 3}.get(status["health"], 0)
    return status


def advice(node):
    return "\n".join(summary(node)["advice"])


def findings(node):
    """The messages of `kodiak status`, by code."""
    listed = summary(node)["findings"]
    return {it["code"]: "\n".join(same["message"] for same in listed if same["code"] == it["code"]) for it in listed}


def metric(node, name, label=""):
    lines = health(node, "/metrics").text.splitlines()
    return sum(float(line.split()[-1]) for line in lines if re.match(name + "[ {]", line) and label in line)
