"""What a real guest finds on its root disk after rollbacks, a move into the store and a resize."""


def test_a_guest_returns_to_each_snapshot_before_and_after_its_move_into_the_store(cloud):
    tenant = cloud.tenant("owner")
    guest = tenant.boot("web").ready()

    def request(action, **parameters):
        body = {action: parameters or None}
        response = tenant.api.compute.post(f"/servers/{guest.id}/action", json=body, microversion="2.96")
        assert response.ok, response.text
        return response

    def snapshot(text):
        guest.ssh(f"echo {text} >/root/state && sync")
        image = request("createImage", name=text).json()["image_id"]
        tenant.wait(guest.id)
        guest.ssh("echo changed >/root/state && sync")
        return image

    def state():
        tenant.wait(guest.id)
        return guest.ready().ssh("cat /root/state")

    local = snapshot("local")
    [disk] = cloud.data.rglob("*.root.qcow2")
    uefi_variables = disk.parents[1] / "nvram.fd"
    uefi_variables.write_text("boot entries")
    request("kodiak:rollback", image_id=local)
    assert state() == "local"
    assert uefi_variables.exists()

    guest.ssh("echo moved >/root/state")
    request("os-stop")
    tenant.wait(guest.id, "SHUTOFF")
    assert list(cloud.data.rglob("*.root.qcow2"))
    request("kodiak:moveToStore")
    cloud.crash()
    cloud.up()
    tenant.wait(guest.id, "SHUTOFF")
    assert not list(cloud.data.rglob("*.root.qcow2"))
    request("os-start")
    assert state() == "moved"

    stored = snapshot("stored")
    request("resize", flavorRef=cloud.admin.compute.create_flavor(name="larger", ram=128, vcpus=1, disk=2).id)
    tenant.wait(guest.id, "VERIFY_RESIZE")
    request("confirmResize")
    assert state() == "changed"
    assert int(guest.ssh("cat /sys/block/vda/size")) * 512 == 2 << 30

    request("kodiak:rollback", image_id=local)
    assert state() == "local"
    request("kodiak:rollback", image_id=stored)
    cloud.crash()
    cloud.up()
    assert state() == "stored"
