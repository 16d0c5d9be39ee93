"""What a rollout may stop, and what a rollback restores."""

import json
from datetime import datetime
from itertools import pairwise

import lab
import pytest
from botocore.exceptions import BotoCoreError, ClientError
from checked_load import CheckedLoad
from framework import run
from release import LAB_VALUES, SELECTOR, TOLERATIONS, wait

WAITS = "Delaying the shutdown"
SECRETS = {"first": "the-secret-of-the-first", "second": "the-secret-of-the-second"}


def test_a_rollout_keeps_the_quorum_while_a_pod_is_down(release):
    release.deploy(nodes=3, **LAB_VALUES)
    release.settle()

    with CheckedLoad(release).running() as failures, release.first_pod_pending():
        refused = release.deploy(tolerations=TOLERATIONS, check=False)
        assert "would stop kodiak-1 while kodiak-0 is not ready" in refused.stderr

        # This upgrade restarts no pod. Its mistake must not keep the hook from getting a yes later.
        release.deploy(settings={"proxy": {"issuer": {"pods": {"url": "no URL"}}}})
        release.wait_for_log(2, "keeping the previous settings")

        lab.kubectl("rollout", "restart", "statefulset/kodiak")
        release.wait_for_log(2, WAITS)
        assert "Node kodiak-0 is down" in release.log(2).partition(WAITS)[2]
        release.client().put_object(Bucket="load", Key="1000000", Body=b"written by two pods")

        release.values["settings"] = {}
        release.repair_first_pod()

    assert failures == []


def test_a_pod_that_cannot_start_is_replaced_first_if_it_is_the_last(release):
    release.deploy(nodes=3, **LAB_VALUES)
    release.settle()

    with CheckedLoad(release).running() as failures:
        release.deploy(nodeSelector={"no": "such-node"})
        wait("the last pod is Pending", lambda: phases(release).get("kodiak-2") == "Pending")
        release.deploy(nodeSelector={})
        release.wait_until_ready()

    assert failures == []


def phases(release):
    return {pod["metadata"]["name"]: pod["status"]["phase"] for pod in release.get("pods", SELECTOR)["items"]}


def test_the_wait_ends_for_a_hung_pod_an_override_and_an_uninstall(release):
    release.deploy(nodes=3, terminationGracePeriodSeconds=20, **LAB_VALUES)
    release.settle()

    with release.first_pod_pending():
        lab.kubectl("exec", "kodiak-2", "--", "killall", "-STOP", "kodiak")
        release.delete(2)
    release.settle()

    with release.first_pod_pending():
        lab.kubectl("delete", "pod/kodiak-2", "--wait=false")
        release.wait_for_log(2, WAITS)
        release.follow("touch /tmp/stop-now")
        wait("the pod was replaced", lambda: phases(release).get("kodiak-2") == "Pending")
    release.settle()

    with release.first_pod_pending():
        lab.kubectl("delete", "pod/kodiak-2", "--wait=false")
        release.wait_for_log(2, WAITS)
        run("helm", "uninstall", "kodiak")
        wait("all pods are gone", lambda: not phases(release))


def test_a_rollout_pauses_between_pods(release):
    """Kubernetes before 1.34 needs the chart's help for this. Run it with KODIAK_KUBERNETES=1.33 too."""
    pause = 30
    release.deploy(nodes=3, minReadySeconds=pause, **LAB_VALUES)
    release.settle()

    lab.kubectl("rollout", "restart", "statefulset/kodiak")
    release.wait_until_ready()

    pods = release.get("pods", SELECTOR)["items"]
    created = sorted(datetime.fromisoformat(pod["metadata"]["creationTimestamp"]) for pod in pods)
    # Each pod also needs two delays of 5 s to stop.
    assert min((later - earlier).total_seconds() for earlier, later in pairwise(created)) >= pause + 10


def store_with(*users):
    def declare(user):
        key = {"access_key": user, "secret_key": {"file": f"/secrets/users/{user}"}}
        return {"policies": ["AmazonS3ReadOnlyAccess"], "keys": [key]}

    return {"users": {user: declare(user) for user in users}}


def working_keys(release, secrets=SECRETS):
    def works(user):
        try:
            return release.client(keys=(user, secrets[user])).list_buckets()
        except ClientError as error:
            assert error.response["ResponseMetadata"]["HTTPStatusCode"] == 403

    wait("the Service responds", release.client().list_buckets, retry_on=BotoCoreError)
    return set(filter(works, secrets))


def wait_until_applied(release):
    wait("the store matches", lambda: release.follow("--exit-code") or True, retry_on=AssertionError)


@pytest.mark.parametrize("nodes", [1, 3])
def test_going_back_revokes_later_keys_and_restores_no_revoked_one(release, nodes):
    lab.create({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "users"}, "stringData": SECRETS})
    for users in ["first"], ["first", "second"]:
        release.deploy(nodes=nodes, minReadySeconds=1, secrets=["users"], store=store_with(*users), **LAB_VALUES)
        release.wait_until_ready()
    assert working_keys(release) == {"first", "second"}

    release.follow("helm rollback")
    release.wait_until_ready()
    if nodes > 1:
        assert "access-not-revoked" in release.cli("status", check=False).stdout
        before = release.containers()
        release.follow("--reuse-values")
        release.wait_until_ready()
        assert release.containers() == before
    wait_until_applied(release)
    assert working_keys(release) == {"first"}

    run("helm", "rollback", "kodiak", 2)
    release.wait_until_ready()
    if nodes > 1:
        release.follow("--reuse-values")
    release.wait_for_log(0, "The key second was revoked with this secret")
    assert "was revoked with this secret" in release.cli("apply", "--dry-run", "--exit-code", check=False).stderr
    assert working_keys(release) == {"first"}

    renewed = {"second": "a-new-secret-of-the-second"}
    lab.kubectl("patch", "secret/users", "--patch", json.dumps({"stringData": renewed}))
    wait_until_applied(release)
    assert working_keys(release, SECRETS | renewed) == {"first", "second"}
