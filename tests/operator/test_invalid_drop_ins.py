"""`kodiak status`, `health` and `down` still work on a running node whose drop-in file has become invalid."""

import pytest
from overrides import STORE_ONLY, drop_in, refusal
from stores import findings, summary


def test_a_running_node_is_reported_probed_and_stopped(new_node):
    node = new_node().up(*STORE_ONLY)
    node.stop()
    # Commands cannot find the node without this valid override.
    (node.folder / "placement.key").rename(node.folder / "moved.key")
    drop_in(node, "cluster.placement_key = 'moved.key'", "key.toml")
    node.up()

    for text in ("[proxy", "proxy.token_lief = 1", "[cluster]\nnode = []", "[proxi]\na = 1\nb = 2"):
        drop_in(node, text)
        status = summary(node)
        assert (status["health"], status["nodes"]["up"]) == ("degraded", 1), text
        assert "site.toml" in findings(node)["settings-not-applied"]

    assert node.cli("health", "--live").stdout == "live\n"
    assert node.cli("health").stdout == "ready\n"
    assert "site.toml" in node.cli("down").stderr
    assert node.process.wait() == 0
    assert "site.toml" in refusal(node, "status")


@pytest.mark.long
def test_a_member_reports_its_cluster_and_warns_before_it_stops(new_cluster):
    first, _, third = new_cluster(3)
    third.stop()
    drop_in(first, "proxy.token_lief = 1\nlog.levle = 'info'")

    assert summary(first)["nodes"] == {"up": 2, "total": 3}
    assert "site.toml" in findings(first)["settings-not-applied"]
    assert "requests can fail" in first.cli("down").stderr
    assert first.process.wait() == 0
