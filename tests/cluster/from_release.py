"""A rolling upgrade from the binary named by KODIAK_RELEASED. Only `make rolling-upgrade` runs this file."""

import json
import os

import openstack
import pytest
from botocore.exceptions import ClientError
from conftest import SEED
from load import S3, Load
from machines import KODIAK, wait_for

SERVICES = """
[image]
listen = "{address}:9292"

[volume]
listen = "{address}:8776"

[volume.backend.store]
driver = "object"
"""
STATEMENT = {"Effect": "Deny", "Principal": "*", "Action": "s3:DeleteBucket", "Resource": "arn:aws:s3:::load"}
POLICY = json.dumps({"Version": "2012-10-17", "Statement": [STATEMENT]})
#: Operations between one restart and the next.
OPERATIONS = 100


class ControlPlane:
    """Creates a project, an image and a volume through each node, and reads all of them through each node."""

    def __init__(self, machines):
        self.machines, self.login = machines, machines[0].endpoints["identity"]
        self.projects, self.images, self.volumes = set(), {}, set()

    def connect(self, machine):
        return openstack.connect(
            auth_url=f"http://{machine.address}:5000/v3", username="admin", password=self.login["password"],
            project_name="admin", user_domain_id="default", project_domain_id="default",
            image_endpoint_override=f"http://{machine.address}:9292",
            block_storage_endpoint_override=f"http://{machine.address}:8776/v3",
        )

    def write(self, cloud):
        name = f"n{len(self.projects)}"
        self.projects.add(cloud.identity.create_project(name=name, domain_id="default").id)
        fields = {"name": name, "disk_format": "raw", "container_format": "bare"}
        image, data = cloud.image.post("/images", json=fields).json()["id"], name.encode() * 50_000
        headers = {"Content-Type": "application/octet-stream"}
        cloud.image.put(f"/images/{image}/file", data=data, headers=headers).raise_for_status()
        self.images[image] = data
        volume = cloud.block_storage.create_volume(size=1, image_id=image).id
        wait_for(f"volume {volume} is available", lambda: cloud.block_storage.get_volume(volume).status == "available")
        self.volumes.add(volume)

    def check(self, cloud):
        assert self.projects <= {project.id for project in cloud.identity.projects()}
        assert {image: cloud.image.get(f"/images/{image}/file").content for image in self.images} == self.images
        assert {volume.id for volume in cloud.block_storage.volumes()} == self.volumes
        usage = cloud.block_storage.get(f"/os-quota-sets/{cloud.current_project_id}?usage=true").json()["quota_set"]
        assert usage["volumes"]["in_use"] == usage["gigabytes"]["in_use"] == len(self.volumes)

    def exercise(self):
        clouds = [self.connect(machine) for machine in self.machines]
        for cloud in clouds:
            self.write(cloud)
        for cloud in clouds:
            self.check(cloud)
        # The default quota allows ten volumes.
        clouds[0].block_storage.delete_volume(self.volumes.pop())
        wait_for("the volume is deleted", lambda: len(list(clouds[-1].block_storage.volumes())) == len(self.volumes))


@pytest.mark.machines(3, with_database=True, binary=os.environ["KODIAK_RELEASED"])
def test_a_released_cluster_is_upgraded_node_by_node_under_load(cluster):
    first, last = cluster.machines[0], cluster.machines[-1]
    for machine in cluster.machines:
        machine.stop()
        with (machine.data / "kodiak.toml").open("a") as file:
            file.write(SERVICES.format(address=machine.address))
        machine.up()
    first.wait_until_filled()
    control, s3 = ControlPlane(cluster.machines), S3(first.endpoints).client
    with Load(cluster.machines, SEED, workers=2) as load:
        control.exercise()
        for machine in cluster.machines:
            machine.stop()
            machine.binary = KODIAK
            load.go_on(OPERATIONS // 3)
            machine.up()
            machine.wait_until_filled()
            load.go_on(OPERATIONS)
            # A token changes the cluster map, so both builds propose and accept a change.
            for proposer in first, last:
                proposer.kodiak("cluster", "token", "--data", proposer.data)
            control.exercise()
            if machine is not last:
                with pytest.raises(ClientError, match=rf"OperationAborted.*{last.name}\.$"):
                    s3.put_bucket_policy(Bucket="load", Policy=POLICY)
        s3.put_bucket_policy(Bucket="load", Policy=POLICY)
        assert json.loads(S3(last.endpoints).client.get_bucket_policy(Bucket="load")["Policy"]) == json.loads(POLICY)
