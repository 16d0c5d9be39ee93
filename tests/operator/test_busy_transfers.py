"""Many or stalled transfers must not make other requests fail."""

import random
from concurrent.futures import ThreadPoolExecutor

import pytest
from stores import assert_stored, fill, swift

CONTENT = random.Random(1).randbytes(24 << 20)


def stall_downloads(node, count):
    client = swift(node)
    return [client("GET", "/filled/large", stream=True) for _ in range(count)]


def length_and_match(response):
    data = response.raw.read(8 << 20)
    return len(data), CONTENT.startswith(data)


def test_a_cluster_serves_more_blocks_than_it_sends_to_a_peer_at_once(new_node):
    first = new_node().init("--devices", 2, "--erasure", "3+1", "--part-power", 4).up()
    new_node("n2").join(first, "--devices", 2).up()
    first.cli("cluster", "watch")
    fill(first, count=1)
    swift(first)("PUT", "/filled/large", data=CONTENT)
    stalled = stall_downloads(first, 80)
    assert_stored(first, fill(first, "other", count=8))
    with ThreadPoolExecutor(len(stalled)) as pool:
        results = set(pool.map(length_and_match, stalled))
    assert results == {(8 << 20, True)}


def test_a_stalled_download_does_not_hold_up_a_ring_change(new_node, root):
    node = new_node().up("--erasure", "2+1", "--services", "none")
    fill(node, count=1)
    swift(node)("PUT", "/filled/large", data=CONTENT)
    [stalled] = stall_downloads(node, 1)
    node.cli("device", "add", "added", root / "added")
    assert stalled.content == CONTENT


def test_uploads_that_meet_a_ring_change_succeed(new_node, root):
    node = new_node().up("--devices", 1, "--services", "none")
    fill(node, count=1)

    def upload(number):
        client = swift(node)
        while not added.done():
            client("PUT", f"/filled/{number}", data=CONTENT[:300_000])

    with ThreadPoolExecutor(33) as pool:
        added = pool.submit(node.cli, "device", "add", "added", root / "added")
        list(pool.map(upload, range(32)))
    added.result()


@pytest.mark.long
def test_two_nodes_with_24_disks_each_serve_and_recover(new_node):
    first = new_node().init("--devices", 24, "--erasure", "4+2", "--part-power", 6).up()
    second = new_node("n2").join(first, "--devices", 24).up()
    first.cli("cluster", "watch")
    objects = fill(first)
    second.kill()
    second.up().cli("cluster", "watch")
    assert_stored(second, objects)
