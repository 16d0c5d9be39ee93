"""Volumes move between old and new nodes during an upgrade. `make rolling-upgrade` sets KODIAK_RELEASED."""

import os

from nodes import psql, wait_until
from test_cluster_services import OCTETS, attached, create, grow, new_image
from test_replicated_volumes import run


def test_new_formats_wait_for_the_last_old_node_even_after_a_rollback(new_node, new_database, monkeypatch):
    old, new, database = os.environ["KODIAK_RELEASED"], os.environ["KODIAK"], new_database()
    monkeypatch.setenv("KODIAK", old)
    first = new_node().init("--devices", 1, "--part-power", 5, KODIAK_DATABASE=database).up()
    nodes, token, written = [first, *grow(first, new_node)], first.admin_token(), []
    image = new_image(first.glance(token))
    first.glance(token)("PUT", f"/images/{image}/file", data=b"\7" * 4096, headers=OCTETS)

    def restart(node, binary):
        node.stop()
        monkeypatch.setenv("KODIAK", binary)
        node.up()

    def from_image(node):
        return create(node.cinder(token), "volume", size=1, imageRef=image)

    def use_everywhere(volume):
        for node in nodes:
            write = f"-P {len(written) + 10} {len(written) + 1}M 4k"
            with attached(node.cinder(token), volume) as connection:
                reads = [f"read {earlier}" for disk, earlier in written if disk == volume]
                run(connection, "read -P 7 0 4k", *reads, f"write {write}")
            written.append((volume, write))

    def has_new_formats():
        return psql(database, "SELECT count(*) FROM manifests WHERE parent > '' OR editor LIKE '%{%'") != "0"

    volume = from_image(first)
    for number, binary in (0, new), (0, old), (1, new), (2, new):
        restart(nodes[number], binary)
        use_everywhere(volume)
        use_everywhere(from_image(nodes[number]))
        assert not has_new_formats()
    restart(first, new)
    wait_until("the volume has a journal", lambda: use_everywhere(volume) or has_new_formats())
    use_everywhere(from_image(first))
    first.stop()
    monkeypatch.setenv("KODIAK", old)
    first.spawn("up", "--data", first.folder)
    wait_until("the old release refuses the database", lambda: "unknown service migration 14" in first.log_text())
