"""`kodiak server import` with a Proxmox guest's configuration file, without guests."""

import json

import pytest
from framework import Api, Sandbox
from framework.ova import convert, labelled

DISK = labelled("system")
CONFIG = f"""boot: order=scsi1;ide2
cores: 2
ide2: none,media=cdrom
memory: 320
name: wiki
net0: virtio=BC:24:11:00:00:01,bridge=vmbr0
ostype: l26
scsi0: local:100/vm-100-disk-0.qcow2,size=2G
scsi1: local-lvm:vm-100-disk-1,size={len(DISK)}
scsihw: virtio-scsi-single
"""


@pytest.fixture(scope="module")
def node():
    with Sandbox() as sandbox:
        node = sandbox.new_node().up("--devices", 1, "--services", "image,volume,compute,network")
        node.configure("compute", ram_allocation_ratio=100, cpu_allocation_ratio=100)
        yield node.configure("compute.hypervisor", driver="test").restart()


@pytest.fixture
def config(tmp_path):
    (tmp_path / "qemu-server.conf").write_text(CONFIG)
    (tmp_path / "disk-drive-scsi1.raw").write_bytes(DISK)
    (tmp_path / "vm-100-disk-0.qcow2").write_bytes(convert(labelled("data"), "qcow2"))
    return tmp_path / "qemu-server.conf"


def test_one_command_imports_the_guest_with_its_disks(node, config):
    server = json.loads(node.cli("server", "import", config, "--yes", "--json").stdout)["id"]

    token = node.admin_token()
    nova = Api(node.endpoints()["compute"] + "/v2.1", {"X-Auth-Token": token, "OpenStack-API-Version": "compute 2.96"})
    shown = nova("GET", f"/servers/{server}").json()["server"]
    assert (shown["name"], shown["status"]) == ("wiki", "ACTIVE")
    assert (shown["flavor"]["vcpus"], shown["flavor"]["ram"]) == (2, 320)
    links = nova("GET", f"/servers/{server}/os-volume_attachments").json()["volumeAttachments"]
    links.sort(key=lambda link: link["device"])
    volumes = [node.cinder(token)("GET", f"/volumes/{link['volumeId']}").json()["volume"] for link in links]
    sources = [volume["volume_image_metadata"] for volume in volumes]
    assert [volume["size"] for volume in volumes] == [1, 2]
    assert [source["disk_format"] for source in sources] == ["raw", "qcow2"]
    assert (sources[0]["hw_disk_bus"], sources[0]["hw_vif_model"]) == ("scsi", "virtio")


def test_a_missing_or_incomplete_disk_is_named_before_anything_is_uploaded(node, config):
    def refusal(*arguments):
        done = node.cli("server", "import", *arguments, "--yes", check=False)
        assert done.returncode != 0
        return done.stderr

    moved = (config.parent / "disk-drive-scsi1.raw").rename(config.parent / "system.raw")
    assert "Add --disk scsi1=FILE" in refusal(config)
    checked = node.cli("server", "import", config, "other", "--disk", f"scsi1={moved}", "--dry-run")
    assert "Nothing was imported" in checked.stdout

    assert "no disk sata0" in refusal(config, "--disk", f"sata0={moved}")
    moved.write_bytes(DISK[:-512])
    assert "Copy it again" in refusal(config, "--disk", f"scsi1={moved}")
    assert "--disk is only for" in refusal(config.with_name("vm.ova"), "--disk", f"scsi1={moved}")
    assert "zstd -dc 'it'\\''s.vma.zst' | vma extract - guest" in refusal("it's.vma.zst")
    assert node.glance(node.admin_token())("GET", "/images").json()["images"] == []


def test_each_nic_keeps_its_mac_address_on_its_mapped_network(node, config):
    config.write_text(CONFIG + "net1: e1000,macaddr=BC:24:11:00:00:02,bridge=vmbr0,tag=20\n")
    neutron = Api(node.endpoints()["network"] + "/v2.0", {"X-Auth-Token": node.admin_token()})
    lab = neutron("POST", "/networks", json={"network": {"name": "lab"}}).json()["network"]["id"]
    neutron("POST", "/subnets", json={"subnet": {"network_id": lab, "cidr": "10.2.0.0/24", "ip_version": 4}})
    mapped = ["--map-network", "vmbr0.20=lab", "--map-network", "vmbr0=private"]

    def refusal(*options):
        done = node.cli("server", "import", config, "refused", *options, "--yes", check=False)
        assert done.returncode != 0 and "Uploading" not in done.stderr
        return done.stderr

    assert '"vmbr0" must be mapped' in refusal(*mapped[:2])
    assert 'Its networks are: "vmbr0", "vmbr0.20"' in refusal("--map-network", "vmbr1=lab")
    assert "there are 1 for 2. Give --mac" in refusal(*mapped, "--mac", "02:00:00:00:00:01")

    done = node.cli("server", "import", config, "kept", *mapped, "--keep-mac", "--yes", "--json")
    ports = neutron("GET", f"/ports?device_id={json.loads(done.stdout)['id']}").json()["ports"]
    is_on_lab = {port["mac_address"]: port["network_id"] == lab for port in ports}
    assert is_on_lab == {"bc:24:11:00:00:01": False, "bc:24:11:00:00:02": True}
    assert "bc:24:11:00:00:01 is in use" in refusal(*mapped, "--keep-mac")
