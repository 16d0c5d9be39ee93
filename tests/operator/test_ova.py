"""`kodiak server import`, without guests. tests/cloud/test_imports.py boots them."""

import gzip
import json
import os
import random
import signal
import subprocess
import tarfile

import pytest
from framework import TIMEOUT, Api, Sandbox, kodiak, run, wait_until
from framework.ova import VMWARE_UEFI, convert, descriptor, item, labelled, manifest, pack

OVF = descriptor()
DISK = convert(labelled("first"))
SECURE_BOOT = VMWARE_UEFI + '<vmw:Config vmw:key="bootOptions.efiSecureBootEnabled" vmw:value="true"/>'


@pytest.fixture(scope="module")
def node():
    with Sandbox() as sandbox:
        node = sandbox.new_node().up("--devices", 1, "--services", "image,volume,compute")
        node.configure("compute", ram_allocation_ratio=100, cpu_allocation_ratio=100)
        yield node.configure("compute.hypervisor", driver="test").restart()


@pytest.fixture(scope="module")
def token(node):
    return node.admin_token()


@pytest.fixture(scope="module")
def nova(node, token):
    return Api(node.endpoints()["compute"] + "/v2.1", {"X-Auth-Token": token, "OpenStack-API-Version": "compute 2.96"})


@pytest.fixture
def images(node, token):
    return lambda: node.glance(token)("GET", "/images").json()["images"]


@pytest.fixture
def run_import(node, tmp_path):
    def run_it(archive, *arguments, check=True):
        (tmp_path / "vm.ova").write_bytes(archive)
        return node.cli("server", "import", tmp_path / "vm.ova", "--yes", "--json", *arguments, check=check)

    return run_it


def test_the_server_has_the_machines_hardware_and_disks(node, token, nova, images, run_import):
    long_name = "second disk " * 10 + ".vmdk.gz"
    names = ("a.vmdk", long_name.replace(" ", "%20"), None)
    ovf = descriptor(names, system="windows2019srv_64Guest", hardware=SECURE_BOOT)
    disks = {long_name: gzip.compress(DISK), "./a.vmdk": DISK}
    archive = pack({"._vm.ovf": b"macOS", "vm.ovf": ovf, "vm.mf": manifest(disks), **disks}, tarfile.PAX_FORMAT)

    done = run_import(archive, "full")

    assert "CD/DVD drive 1" in done.stderr.split("Uploading")[0]
    path = f"/servers/{json.loads(done.stdout)['id']}"
    server = nova("GET", path).json()["server"]
    assert (server["status"], server["flavor"]["vcpus"], server["flavor"]["ram"]) == ("ACTIVE", 2, 320)
    links = sorted(nova("GET", f"{path}/os-volume_attachments").json()["volumeAttachments"], key=lambda x: x["device"])
    volumes = [node.cinder(token)("GET", f"/volumes/{link['volumeId']}").json()["volume"] for link in links]
    sources = [volume.get("volume_image_metadata", {}) for volume in volumes]
    assert [volume["size"] for volume in volumes] == [1, 2, 3]
    assert [source.get("image_name") for source in sources] == ["full-disk1", "full-disk2", None]
    hardware = {"hw_firmware_type": "uefi", "os_secure_boot": "required", "os_type": "windows"}
    hardware |= {"hw_disk_bus": "sata", "hw_fixed_disks": "3", "hw_vif_model": "e1000"}
    assert hardware.items() <= sources[0].items()
    assert images() == []
    assert "not available" in run_import(archive, "full", check=False).stderr


def virtualbox():
    ovf = descriptor(controller="AHCI", nic="", system="").replace("Item", "StorageItem")
    hardware = '<Firmware type="EFI"/><Network><Adapter slot="0" enabled="true" type="virtio"/></Network>'
    section = f"<vbox:Machine><Hardware>{hardware}</Hardware></vbox:Machine></VirtualSystem>"
    return ovf.replace("ovf:/", "/").replace("byte * 2^20", "MegaBytes").replace("</VirtualSystem>", section)


MAC_ADDRESSES = {
    "00:50:56:ab:cd:01": OVF.replace(
        "<rasd:Connection>", "<rasd:Address>00:50:56:AB:CD:01</rasd:Address><rasd:Connection>"
    ),
    "08:00:27:ab:cd:02": virtualbox().replace("<Adapter ", '<Adapter MACAddress="080027ABCD02" '),
}


@pytest.mark.parametrize("mac", MAC_ADDRESSES)
def test_a_nic_keeps_the_mac_address_of_the_descriptor(new_node, tmp_path, mac):
    node = new_node().up("--devices", 1, "--services", "image,volume,compute,network")
    node.configure("compute.hypervisor", driver="test").restart()
    (tmp_path / "vm.ova").write_bytes(pack({"vm.ovf": MAC_ADDRESSES[mac], "a.vmdk": DISK}))

    done = node.cli("server", "import", tmp_path / "vm.ova", "--keep-mac", "--yes", "--json")

    neutron = Api(node.endpoints()["network"] + "/v2.0", {"X-Auth-Token": node.admin_token()})
    [port] = neutron("GET", f"/ports?device_id={json.loads(done.stdout)['id']}").json()["ports"]
    assert port["mac_address"] == mac


def with_sizes():
    sizes = {'ovf:configuration="small"': 3, 'ovf:configuration="large"': 8, 'ovf:bound="max"': 9}
    ovf = descriptor(hardware="".join(item(1, 3, where, VirtualQuantity=count) for where, count in sizes.items()))
    choices = '<Configuration ovf:id="large"/><Configuration ovf:id="small" ovf:default="true"/>'
    return ovf.replace("<DiskSection>", f"<DeploymentOptionSection>{choices}</DeploymentOptionSection><DiskSection>")


PLANS = {
    "vmware": (OVF, {"name": "wiki", "firmware": "BIOS", "disk_bus": "sata", "nic_model": "virtio"}),
    "virtualbox": (virtualbox(), {"firmware": "UEFI", "memory_mib": 320, "disk_bus": "sata", "nic_model": "virtio"}),
    "ide": (descriptor(controller="PIIX4", nic="PCNet32"), {"disk_bus": "ide", "nic_model": "e1000"}),
    "ide is full": (descriptor(("a", "b", "c", "d"), controller="PIIX4"), {"disk_bus": "sata"}),
    "sizes": (with_sizes(), {"vcpus": 3}),
    "boot order": (
        descriptor(("a", "b", "c"), hardware='<vmw:BootOrderSection vmw:instanceId="102" vmw:type="disk"/>'),
        {"disks_gib": [2, 1, 3]},
    ),
    "utf-16": (OVF.replace("wiki", "위키 &amp; &#27;[2J").encode("utf-16"), {"name": "위키 &  [2J"}),
}


@pytest.mark.parametrize("name", PLANS)
def test_a_dry_run_shows_the_plan(run_import, name):
    ovf, expected = PLANS[name]
    disks = dict.fromkeys(["a.vmdk", "a", "b", "c", "d"], DISK)
    plan = json.loads(run_import(pack({"long" * 30 + ".ovf": ovf, **disks}, tarfile.GNU_FORMAT), "--dry-run").stdout)
    assert {key: plan[key] for key in expected} == expected


@pytest.mark.long
def test_a_member_is_told_of_the_larger_flavor_and_the_lost_tpm(node, token, tmp_path):
    keystone = node.keystone(token)
    project = keystone.create("/projects", project={"name": "ann"})["id"]
    user = keystone.create("/users", user={"name": "ann", "password": "a-long-password"})["id"]
    role = keystone("GET", "/roles?name=member").json()["roles"][0]["id"]
    keystone("PUT", f"/projects/{project}/users/{user}/roles/{role}")
    login = {"OS_USERNAME": "ann", "OS_PROJECT_NAME": "ann", "OS_PASSWORD": "a-long-password"}
    file = tmp_path / "vm.ova"
    file.write_bytes(pack({"vm.ovf": descriptor(hardware=item(9, 1, ResourceSubType="vmware.vtpm")), "a.vmdk": DISK}))

    done = kodiak("server", "import", file, "--dry-run", OS_AUTH_URL=keystone.url, HOME=str(tmp_path), **login)

    assert "m1.medium replaces the machine's 2 vCPU and 320 MiB" in done.stdout
    assert "The TPM and its keys" in done.stdout


def header(name, kind=tarfile.REGTYPE, size=0):
    entry = tarfile.TarInfo(name)
    entry.type = kind
    entry.size = size
    entry.linkname = "../outside"
    return entry.tobuf(tarfile.GNU_FORMAT)


def start(ovf=OVF):
    """An archive up to the end of its descriptor."""
    return header("vm.ovf", size=len(ovf)) + ovf.encode() + bytes(-len(ovf) % 512)


def with_disk(disk):
    return pack({"vm.ovf": OVF, "a.vmdk": disk})


REFUSED = [
    ("points outside", start() + header("../a.vmdk")),
    ("points outside", start(descriptor(("%2e%2e/outside",)))),
    ("points outside", start(descriptor(("/outside",)))),
    ("points outside", start(descriptor(("file:///outside",)))),
    ("is a link", start() + header("a.vmdk", tarfile.SYMTYPE)),
    ("is a link", header("vm.ovf", tarfile.LNKTYPE)),
    ("DOCTYPE", start(OVF.replace("<Envelope", '<!DOCTYPE a [<!ENTITY x SYSTEM "outside">]><Envelope'))),
    ("not valid XML", start(OVF.replace("wiki", "&x;"))),
    ("too many elements", start("<a>" * 100_000)),
    ("too many elements", start("<a>" + "<b/>" * 100_000)),
    ("less than 4 MiB", header("vm.ovf", size=1 << 63)),
    ("larger than", header("pax", tarfile.XHDTYPE, 1 << 40)),
    ("larger than", header("vm.mf", size=1 << 20)),
    ("1000 entries", header("empty") * 1001),
    ("before the disks", pack({"a.vmdk": DISK, "vm.ovf": OVF})),
    ("not a valid tar", OVF.encode()),
    ("not a valid size", start(OVF.replace("2^20", "2^63"))),
    ("gigabytes quota", start(OVF.replace("2^30", "2^50"))),
    ("ram quota", start(OVF.replace("2^20", "2^40"))),
    ("2 machines", start(OVF.replace("</Envelope>", "<VirtualSystem/></Envelope>"))),
    ("parent disk", start(OVF.replace("<Disk ", '<Disk ovf:parentRef="base" '))),
    ("same file", start(descriptor(("a", "a")))),
    ("not in the archive", pack({"vm.ovf": descriptor(("a.vmdk", "outside")), "a.vmdk": DISK})),
    ("occurs twice", pack({"vm.ovf": OVF, "a.vmdk": DISK, "./a.vmdk": DISK})),
    ("truncated", with_disk(DISK)[:20_000]),
    ("the manifest", pack({"vm.ovf": OVF, "a.vmdk": DISK, "vm.mf": manifest({"a.vmdk": b""}, "SHA1")})),
    ("the manifest", pack({"vm.ovf": OVF, "vm.mf": manifest({"a.vmdk": b""}), "a.vmdk": DISK})),
    ("parent image", with_disk(DISK.replace(b"parentCID=ffffffff", b"parentCID=00000001"))),
    ("single-file", with_disk(b'# Disk DescriptorFile\nRW 1 FLAT "../outside" 0\n')),
    ("backing file", with_disk(b"QFI\xfb\0\0\0\x03" + b"\1" * 600)),
]


@pytest.mark.parametrize("message, archive", REFUSED, ids=[message for message, _ in REFUSED])
def test_a_bad_archive_is_refused_and_leaves_nothing(nova, images, run_import, tmp_path, message, archive):
    (tmp_path / "outside").write_bytes(DISK)
    done = run_import(archive, check=False)
    assert done.returncode == 1 and message in done.stderr, done.stderr
    assert images() == []
    assert nova("GET", "/servers?name=wiki").json()["servers"] == []


def test_a_dry_run_refuses_an_incomplete_or_damaged_archive(run_import):
    for message, archive in [
        ("truncated", with_disk(DISK)[:20_000]),
        ("not in the archive", start()),
        ("the manifest", pack({"vm.ovf": OVF, "a.vmdk": DISK, "vm.mf": manifest({"a.vmdk": b""})})),
    ]:
        done = run_import(archive, "--dry-run", check=False)
        assert done.returncode == 1 and message in done.stderr, done.stderr


@pytest.mark.parametrize("size, message", [(1 << 40, "does not match stream data"), (2 << 40, "size limit")])
def test_a_refusal_ends_the_upload_of_a_large_disk(node, images, tmp_path, size, message):
    file = tmp_path / "vm.ova"
    file.write_bytes(start() + header("a.vmdk", size=size))
    os.truncate(file, size)
    assert message in node.cli("server", "import", file, "--yes", check=False).stderr
    assert images() == []


def test_an_interrupted_import_leaves_no_image(node, images):
    command = [os.environ["KODIAK"], "server", "import", "/dev/stdin", "--yes", "--data", node.folder]
    with subprocess.Popen(command, stdin=subprocess.PIPE) as process:
        process.stdin.write(start(descriptor(("a",))) + header("a", size=9 << 30) + bytes(2 << 20))
        wait_until("the upload starts", images)
        process.send_signal(signal.SIGINT)
        assert process.wait(TIMEOUT) == 1
    assert images() == []


@pytest.mark.long
def test_memory_does_not_grow_with_the_disk(node, tmp_path):
    def peak_mib(size_mib):
        file = tmp_path / "vm.ova"
        file.write_bytes(start(descriptor(("a",))) + header("a", size=size_mib << 20))
        os.truncate(file, (size_mib + 1) << 20)
        command = [os.environ["KODIAK"], "server", "import", file, f"large{size_mib}", "--yes", "--data", node.folder]
        return int(run("time", "--format=%M", *command).stderr.split()[-1]) >> 10

    # The peak includes the pages of the program, whose size depends on the build.
    small, large = peak_mib(8), peak_mib(512)
    print(f"{small} MiB for a small disk, {large} MiB for a large one")
    assert large - small < 24


@pytest.mark.long
def test_a_damaged_descriptor_never_crashes_the_command(run_import):
    generator = random.Random(1)
    statuses = set()
    for _ in range(150):
        lines = with_sizes().splitlines()
        lines[generator.randrange(len(lines))] = generator.choice(lines).replace("2", "9" * generator.randrange(22))
        archive = pack({"vm.ovf": "\n".join(lines), "a.vmdk": DISK})
        statuses.add(run_import(archive, "--dry-run", check=False).returncode)
    assert statuses == {0, 1}
