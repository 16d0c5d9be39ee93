"""From the chart and the binary of 0.4.0, which KODIAK_RELEASED names."""

import os

import images
import lab
import pytest
from checked_load import CheckedLoad
from framework import run
from release import LAB_VALUES, ROOT

RELEASE = "129f0471"


@pytest.fixture(scope="module")
def released_chart(tmp_path_factory):
    assert os.environ["KODIAK_RELEASED"], f"set KODIAK_RELEASED to the output of `scripts/released-binary {RELEASE}`"
    images.load_binary(os.environ["KODIAK_RELEASED"], "released")
    chart = tmp_path_factory.mktemp("released") / "chart.tgz"
    run("git", "-c", f"safe.directory={ROOT}", "-C", ROOT, "archive", "--output", chart, f"{RELEASE}:packaging/helm")
    return chart


def test_an_upgrade_keeps_the_quorum_and_every_write(release, released_chart):
    release.deploy("--set=image.tag=released", chart=released_chart, nodes=3, **LAB_VALUES)
    release.settle()
    assert "0.4.0" in release.cli("version").stdout
    # The erasure code needs six devices.
    for pod in range(3):
        lab.kubectl("exec", f"kodiak-{pod}", "--", "sh", "-c", "mkdir /data/d2 && kodiak device add d2 /data/d2")
    release.settle()
    release.cli("cluster", "policy", "add", "three", "--replicas=3", "--default")
    release.client().create_bucket(Bucket="replicated")
    release.cli("cluster", "policy", "add", "coded", "--erasure=4+2", "--default")
    release.settle()
    release.client().create_bucket(Bucket="coded")

    with CheckedLoad(release, "replicated").running() as replicated, CheckedLoad(release, "coded").running() as coded:
        release.deploy("--reuse-values")
        release.wait_until_ready()

    assert "0.4.0" not in release.cli("version").stdout
    # An old pod closes its port while it is still in the Service. No pod may answer with an error.
    assert [it for it in replicated + coded if "Connect" not in it] == []


def test_pods_without_the_hook_are_not_stopped_while_another_is_down(release, released_chart):
    release.deploy("--set=image.tag=released", chart=released_chart, nodes=3, **LAB_VALUES)
    release.settle()

    with CheckedLoad(release).running() as failures, release.first_pod_pending():
        refused = release.deploy("--reuse-values", check=False)
        assert "would stop kodiak-1 while kodiak-0 is not ready" in refused.stderr
        release.repair_first_pod("--reuse-values")

    assert failures == []
