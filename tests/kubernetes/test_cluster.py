"""The life of a cluster under a checked load. The tests of a layout share one installation."""

import json
import re

import images
import lab
import pytest
import requests
import yaml
from checked_load import CheckedLoad
from release import SELECTOR, Release, example, example_values, wait

LAYOUTS = {
    "replicas": {"zones": ["east", "west", "north"]},
    "erasure": {"erasure": "4+2", "persistence": {"size": "1Gi", "disks": 2}},
}
APPLICATION = """
for bucket in photos load; do
    curl -sS -o /dev/null -w '%{http_code} ' -X PUT -d picture -H x-amz-content-sha256:UNSIGNED-PAYLOAD \\
        -H content-type:image/png --aws-sigv4 aws:amz:$AWS_REGION:s3 -u $AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY \\
        $AWS_ENDPOINT_URL/$bucket/first
done
"""


@pytest.fixture(scope="module", params=LAYOUTS)
def cluster(request):
    lab.kubectl("label", "node/lab", "topology.kubernetes.io/zone=west", "--overwrite")
    with Release() as release:
        notes = release.deploy(**example_values() | LAYOUTS[request.param]).stdout
        assert f"http://{release.host}:9000" in notes
        release.wait_until_ready()
        yield release


@pytest.fixture(scope="module")
def load(cluster):
    return CheckedLoad(cluster)


def test_the_values_decide_the_layout(cluster):
    protection, zone = ("4+2", "1") if "erasure" in cluster.values else ("3 replicas", "2")
    status = cluster.cli("status", check=False).stdout
    assert protection in status and "any 1 node" in status
    assert re.findall(r"zone (\d)", cluster.cli("cluster", "status", check=False).stdout) == [zone] * 3


def test_an_application_writes_with_its_own_limited_key(cluster):
    container = yaml.safe_load(example("envFrom:"))
    container |= {"name": "gallery", "image": images.TOOLS, "command": ["sh", "-c", APPLICATION]}
    container["securityContext"] = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
    context = {"runAsNonRoot": True, "runAsUser": 1000, "seccompProfile": {"type": "RuntimeDefault"}}
    spec = {"containers": [container], "securityContext": context, "restartPolicy": "Never"}

    lab.create({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "gallery"}, "spec": spec})
    wait("the pod has ended", lambda: cluster.get("pod/gallery")["status"]["phase"] in ("Succeeded", "Failed"))

    assert lab.kubectl("logs", "gallery").stdout.split() == ["200", "403"]
    assert cluster.client().get_object(Bucket="photos", Key="first")["Body"].read() == b"picture"
    assert requests.get(f"{cluster.url(9001)}/login").ok


def test_a_pod_with_only_a_profile_administers_the_cluster(cluster):
    def laptop(*arguments, check=True):
        return lab.kubectl("exec", "laptop", "--", "kodiak", *arguments, check=check)

    container = {
        "name": "laptop",
        "image": cluster.get("pod/kodiak-0")["spec"]["containers"][0]["image"],
        "command": ["sleep", "3600"],
        "env": [{"name": "KODIAK_CLIENT_PROFILE", "value": "/dev/shm/cloud.toml"}],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    context = {"runAsNonRoot": True, "runAsUser": 1000, "seccompProfile": {"type": "RuntimeDefault"}}
    spec = {"containers": [container], "securityContext": context}
    lab.create({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "laptop"}, "spec": spec})
    wait("the pod runs", lambda: cluster.get("pod/laptop")["status"]["phase"] == "Running")
    token = json.loads(cluster.cli("admin", "token", "laptop", "--json").stdout)["token"]

    laptop("login", "--address", f"{cluster.host}:9000", token)
    laptop("config", "set", "proxy.token_life", "2h")
    cluster.delete(0)
    cluster.wait_until_ready()

    assert "Node kodiak-1: restart it to apply" in laptop("status", check=False).stdout
    rows = json.loads(laptop("config", "get", "--json").stdout)["settings"]
    assert [(row["nodes"], row["needs_restart"]) for row in rows] == [
        (["kodiak-0"], False),
        (["kodiak-1", "kodiak-2"], True),
    ]
    laptop("config", "undo")
    cluster.delete(0)
    cluster.wait_until_ready()


def test_a_rolling_restart_with_a_new_key_fails_no_request(cluster, load):
    assert "Run: kodiak recovery create" in cluster.cli("status", check=False).stdout
    cluster.follow("recovery create")
    before = cluster.containers()
    keys = {"accessKey": "second", "secretKey": cluster.keys[1][::-1]}

    with load.running() as failures:
        lab.kubectl("patch", "secret/kodiak", "--patch", yaml.safe_dump({"stringData": keys}))
        lab.kubectl("rollout", "restart", "statefulset/kodiak")
        cluster.wait_until_ready()
        cluster.keys = tuple(keys.values())

    assert failures == []
    assert not before.items() & cluster.containers().items()


def test_deleting_all_pods_loses_nothing(cluster, load):
    cluster.follow("recovery create")
    with load.running() as failures:
        lab.kubectl("delete", "pods", SELECTOR, "--now")
        cluster.settle()

    assert failures
    assert "recovery create" not in cluster.log(0), "a new address needs no new kit"


def test_a_pod_that_has_lost_its_volumes_is_rebuilt(cluster, load):
    with load.running():
        cluster.lose(*["data", "d2"][: cluster.values["persistence"].get("disks", 1)])
        cluster.wait_for_log(0, "kodiak node replace kodiak-0 kodiak-0")

    with load.running() as failures:
        cluster.follow("node replace")
        cluster.settle()

    assert failures == []
    assert "0 lost, 0 damaged" in cluster.cli("check").stdout


def test_growing_to_four_pods_and_back_fails_no_request(cluster, load):
    before = cluster.containers()
    with load.running() as failures:
        cluster.deploy(nodes=4)
        wait(
            "the pod has data",
            lambda: re.search("kodiak-3 +active", cluster.cli("cluster", "status", check=False).stdout),
        )
        cluster.settle()
    assert failures == []

    with load.running() as failures:
        cluster.cli("node", "drain", "kodiak-3")
        lab.kubectl("wait", "pod/kodiak-3", "--for=condition=Ready=false", "--timeout=100s")
        wait("the pod can go", lambda: cluster.cli("node", "remove", "kodiak-3"), retry_on=AssertionError)
        cluster.wait_for_log(3, "Stop this container")
        assert cluster.get("pod/kodiak-3")["status"]["containerStatuses"][0]["restartCount"] == 0
        cluster.deploy(nodes=3)
        cluster.wait_until_ready()
    assert failures == []
    assert cluster.containers() == before
