"""Debian's unmodified cloud-init finds the cloud by itself and configures a guest."""

import base64
import json
import os

import pytest

USER_DATA = b"""#cloud-config
write_files:
  - {path: /etc/greeting, content: hello}
runcmd:
  - echo ran > /etc/command
"""


@pytest.fixture(scope="module")
def debian(cloud):
    if not (file := os.environ.get("KODIAK_DEBIAN_IMAGE")):
        pytest.skip("the Debian image needs root and tests/cloud/run --debian")
    flavor = cloud.admin.compute.create_flavor(name="debian", ram=512, vcpus=1, disk=3)
    return {"image_id": cloud.upload("debian", file), "flavor_id": flavor.id, "user": "debian"}


@pytest.mark.parametrize("config_drive", [True, False], ids=["config-drive", "metadata-service"])
def test_key_host_name_user_data_and_disk_size(cloud, debian, config_drive):
    tenant = cloud.tenant(f"debian-{config_drive}")
    options = {"user_data": base64.b64encode(USER_DATA).decode(), "config_drive": config_drive}
    guest = tenant.boot("first-boot", **debian, **options).ready(timeout=900)

    guest.ssh("until [ -e /run/cloud-init/result.json ]; do sleep 1; done")
    result = json.loads(guest.ssh("cat /run/cloud-init/result.json"))["v1"]
    assert result["errors"] == []
    assert ("ConfigDrive" if config_drive else "OpenStack") in result["datasource"]
    assert guest.ssh("cat /var/lib/cloud/data/instance-id") == guest.id
    assert guest.ssh("hostname --short; cat /etc/command /etc/greeting").split() == ["first-boot", "ran", "hello"]
    assert int(guest.ssh("df --output=size -B1 / | tail -1")) > 2.5 * 2**30
    tenant.api.compute.delete_server(guest.id)
