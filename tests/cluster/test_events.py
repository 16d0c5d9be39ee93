"""Event notifications in a cluster, and the upgrade gate in front of them."""

import pathlib
import sys

import boto3
import pytest
from botocore.exceptions import ClientError
from machines import NETWORK, wait_for

sys.path.append(str(pathlib.Path(__file__).parents[1] / "clients"))

from receiver import Receiver  # noqa: E402

#: Makes a node record no feature level, like release 54fd64a.
BEHIND = {"KODIAK_PLAYS_BEHIND": "1"}
RULES = {"QueueConfigurations": [{"QueueArn": "arn:aws:sqs:::hook", "Events": ["s3:ObjectCreated:*"]}]}

pytestmark = pytest.mark.machines(3)


@pytest.fixture
def receiver(cluster):
    with Receiver(f"{NETWORK}.1") as receiver:
        for machine in cluster.machines:
            machine.stop()
            with (machine.data / "kodiak.toml").open("a") as file:
                file.write(f'\n[proxy.webhook.hook]\nurl = "{receiver.url}/hook"\n')
            machine.up()
        yield receiver


def client(machine):
    s3 = machine.endpoints["s3"]
    return boto3.client("s3", endpoint_url=s3["url"], region_name=s3["region"], aws_access_key_id=s3["access_key"],
                        aws_secret_access_key=s3["secret_key"])


def subscribe(s3):
    s3.put_bucket_notification_configuration(Bucket="watched", NotificationConfiguration=RULES)


def test_another_node_takes_over_delivery_from_a_dead_one(cluster, receiver):
    first = client(cluster.machines[0])
    first.create_bucket(Bucket="watched")
    subscribe(first)
    receiver.statuses["/hook"] = 503
    keys = {f"early{number}" for number in range(30)}
    for key in keys:
        first.put_object(Bucket="watched", Key=key, Body=b"x")
    wait_for("a delivery has failed", lambda: any(request.status == 503 for request in receiver.requests))
    (holder,) = [machine for machine in cluster.machines if machine.address == receiver.requests[-1].sender]
    holder.kill()
    others = [client(machine) for machine in cluster.machines if machine is not holder]
    del receiver.statuses["/hook"]
    for number in range(10):
        others[number % 2].put_object(Bucket="watched", Key=f"late{number}", Body=b"x")
        keys.add(f"late{number}")
    wait_for("every event has arrived", lambda: receiver.keys("watched") == keys)
    assert len(receiver.records("watched")) < 2 * len(keys), "both remaining nodes have delivered everything"


def test_new_features_wait_for_every_member_but_not_for_one_that_is_down(cluster, receiver):
    s3, old = client(cluster.machines[0]), cluster.add_machine(4)
    s3.create_bucket(Bucket="watched")
    old.environment = BEHIND
    cluster.join(old, 4)
    cluster.machines[0].wait_until_filled()
    for _ in "up", "down":
        with pytest.raises(ClientError, match=r"OperationAborted.*: m4\.$"):
            subscribe(s3)
        old.kill()
    old.environment = {}
    old.up()
    old.kill()
    subscribe(s3)
    assert s3.get_bucket_notification_configuration(Bucket="watched")["QueueConfigurations"]
