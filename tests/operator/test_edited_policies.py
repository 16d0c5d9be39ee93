"""A standalone node refuses policies in kodiak.toml that would misread its objects."""

import re
import shutil

import pytest
from framework import kodiak
from framework.workloads import Ledger
from framework.wrong_files import refusal

STORED_AS = "has erasure code 5+1 for policy Policy-0, but its objects are stored as erasure code 4+2. Undo that change"


def edit(node, old, new):
    text = node.config.read_text()
    assert old in text
    node.config.write_text(text.replace(old, new))


@pytest.fixture
def coded(new_node):
    """A stopped store with 4+2, and its objects."""
    node = new_node().up("--services", "none", "--devices", 6, "--erasure", "4+2")
    ledger = Ledger(node, seed=1)
    ledger.write(node)
    node.stop()
    return node, ledger


def test_an_edited_code_is_refused_by_the_record_and_by_the_fragments(coded):
    node, ledger = coded
    edit(node, '"4+2"', '"5+1"')

    checked = kodiak("config", "check", node.config, check=False)
    assert checked.returncode == 1 and STORED_AS in checked.stderr
    assert STORED_AS in refusal(node)
    assert STORED_AS in node.cli("cluster", "convert", "--cluster-listen", "127.0.0.1:0", check=False).stderr

    records = list(node.folder.glob("d*/node-state"))
    assert len(records) == 6
    for record in records:
        record.unlink()
    assert STORED_AS in refusal(node)

    edit(node, '"5+1"', '"4+2"')
    assert ledger.unreadable(node.up()) == {}


@pytest.mark.long
def test_an_edited_code_is_refused_while_a_disk_is_missing(coded):
    node, ledger = coded
    shutil.rmtree(node.folder / "d3")

    edit(node, '"4+2"', '"5+1"')
    assert STORED_AS in refusal(node)

    edit(node, '"5+1"', '"4+2"')
    assert ledger.unreadable(node.up()) == {}


@pytest.mark.long
def test_a_policy_keeps_its_position_while_it_holds_objects(new_node):
    node = new_node().up("--services", "none", "--devices", 1)
    one_policy = node.config.read_text()
    node.cli("cluster", "policy", "add", "second", "--replicas", 1)
    node.swift()("PUT", "/notes", headers={"X-Storage-Policy": "second"})
    node.swift()("PUT", "/notes/first", data=b"kept")
    node.stop()
    two_policies = node.config.read_text()

    node.config.write_text(one_policy)
    assert "the disks have second as entry 2 of proxy.swift.policies" in refusal(node)
    node.config.write_text(two_policies)
    node.configure("proxy.swift", policies=["second", "Policy-0"])
    assert "Put the entry back at that position" in refusal(node)

    node.configure("proxy.swift", policies=["Policy-0", "renamed"]).up()
    assert node.swift()("GET", "/notes/first").content == b"kept"

    node.swift()("DELETE", "/notes/first")
    node.swift()("DELETE", "/notes")
    node.stop()
    node.config.write_text(one_policy)
    assert "renamed" not in node.up().cli("cluster", "policy", "list").stdout


@pytest.mark.long
def test_a_policy_cannot_take_the_ring_of_another(new_node):
    node = new_node().up("--services", "none", "--devices", 3, "--erasure", "2+1")
    node.cli("cluster", "policy", "add", "second", "--replicas", 3)
    ledger = Ledger(node, seed=1)
    ledger.write(node)
    node.stop()
    original = node.config.read_text()

    node.config.write_text(original.replace("container.ring", "object-0.ring"))
    assert "cluster.container_ring in kodiak.toml has the ring" in refusal(node)

    node.config.write_text(re.sub(r"object-([01])\.ring", lambda found: f"object-{1 - int(found[1])}.ring", original))
    assert "know as entry 2" in kodiak("config", "check", node.config, check=False).stderr
    assert "know as entry 2" in refusal(node)

    # Without their record, the disks cannot tell. The fragments are then found in their other positions.
    for record in node.folder.glob("d*/node-state"):
        record.unlink()
    assert ledger.unreadable(node.up()) == {}
    ledger.write(node)
    node.stop()
    node.config.write_text(original)
    for record in node.folder.glob("d*/node-state"):
        record.unlink()
    assert ledger.unreadable(node.up()) == {}
