"""Listings of a cluster whose replicas missed different deletions."""

import pytest
from framework import wait_until


@pytest.mark.long
def test_an_emptied_prefix_is_gone_from_both_apis(new_cluster):
    nodes = new_cluster(3, settings={"storage.repair": {"interval": 3600, "quiet": 3600}})
    api = nodes[0].swift()
    api("PUT", "/data")
    for name in ["gone/0", "gone/1", "gone/2", "kept/0", "kept/1", "kept/2", "kept/3", "same/0"]:
        api("PUT", f"/data/{name}", data=b"x")
    for number, node in enumerate(nodes):
        node.stop()
        api = nodes[number - 1].swift()
        for path in f"/data/gone/{number}", f"/data/kept/{number}":
            wait_until(f"{path} is deleted", lambda api=api, path=path: api.send("DELETE", path).status_code < 500)
        node.up()

    for node in nodes:
        page = node.s3().list_objects_v2(Bucket="data", Delimiter="/")
        assert [entry["Prefix"] for entry in page["CommonPrefixes"]] == ["kept/", "same/"]
        assert "Contents" not in page
        assert node.swift()("GET", "/data?delimiter=/&limit=1").text.split() == ["kept/"]
        assert node.swift()("GET", "/data?delimiter=/&reverse=true").text.split() == ["same/", "kept/"]
