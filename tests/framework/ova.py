"""Builds OVA files in VMware's layout, and disks in other hypervisors' formats."""

import hashlib
import io
import tarfile
import tempfile
from pathlib import Path

from .command import run

CIM = "http://schemas.dmtf.org/wbem/wscim/1/cim-schema/2"
VMWARE_UEFI = '<vmw:Config ovf:required="false" vmw:key="firmware" vmw:value="efi"/>'
# Glance's name for each format, and the options of qemu-img that create it.
FORMATS = [
    ("vmdk", "vmdk -o subformat=streamOptimized"),
    ("vmdk", "vmdk"),
    ("vhdx", "vhdx"),
    ("vhd", "vpc -o force_size=on"),
    ("vhd", "vpc -o force_size=on,subformat=fixed"),
    ("vdi", "vdi"),
]


def convert(disk: bytes, options: str = "vmdk -o subformat=streamOptimized") -> bytes:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "raw").write_bytes(disk)
        run("env", "-C", folder, "qemu-img", "convert", "-f", "raw", "-O", *options.split(), "raw", "disk")
        return Path(folder, "disk").read_bytes()


def labelled(label: str) -> bytes:
    """A disk of 1 MiB with a text in sector 1."""
    return (bytes(512) + label.encode()).ljust(1 << 20, b"\0")


def item(instance: int, kind: int, attributes: str = "", **fields: object) -> str:
    fields |= {"InstanceID": instance, "ResourceType": kind}
    lines = "".join(f"  <rasd:{name}>{value}</rasd:{name}>\n" for name, value in sorted(fields.items()))
    return f"<Item {attributes}>\n{lines}</Item>\n"


def descriptor(
    files: tuple[str | None, ...] = ("a.vmdk",),
    *,
    controller: str = "lsilogic",
    nic: str = "VmxNet3",
    system: str = "debian12_64Guest",
    hardware: str = "",
) -> str:
    """A machine with 2 vCPUs and 320 MiB. Disk N has N GiB, and is empty if it has no file.

    The disks are listed backwards, so only their addresses give the order.
    """
    references = disks = drives = ""
    for number, file in reversed(list(enumerate(files, 1))):
        references += f'<File ovf:href="{file}" ovf:id="file{number}"/>\n' if file else ""
        source = f'ovf:fileRef="file{number}"' if file else ""
        capacity = f'ovf:capacity="{number}" ovf:capacityAllocationUnits="byte * 2^30"'
        disks += f'<Disk {capacity} ovf:diskId="vmdisk{number}" {source}/>\n'
        drives += item(100 + number, 17, Parent=3, AddressOnParent=number - 1, HostResource=f"ovf:/disk/vmdisk{number}")
    devices = [
        item(1, 3, VirtualQuantity=2),
        item(2, 4, VirtualQuantity=320, AllocationUnits="byte * 2^20"),
        item(3, {"PIIX4": 5, "AHCI": 20}.get(controller, 6), Address=0, ResourceSubType=controller),
        item(4, 10, Connection="VM Network", ResourceSubType=nic),
        item(5, 15, ElementName="CD/DVD drive 1"),
    ]
    return f"""<?xml version="1.0" encoding="UTF-8"?>
<Envelope xmlns="http://schemas.dmtf.org/ovf/envelope/1" xmlns:ovf="http://schemas.dmtf.org/ovf/envelope/1"
  xmlns:rasd="{CIM}/CIM_ResourceAllocationSettingData"
  xmlns:vmw="http://www.vmware.com/schema/ovf" xmlns:vbox="http://www.virtualbox.org/ovf/machine">
<References>{references}</References>
<DiskSection>{disks}</DiskSection>
<VirtualSystem ovf:id="vm">
<Name>wiki</Name>
<OperatingSystemSection ovf:id="1" vmw:osType="{system}"/>
<VirtualHardwareSection>
{"".join(devices)}{drives}{hardware}
</VirtualHardwareSection>
</VirtualSystem>
</Envelope>
"""


def manifest(files: dict[str, bytes], algorithm: str = "SHA256") -> str:
    return "".join(f"{algorithm}({name})= {hashlib.new(algorithm, data).hexdigest()}\n" for name, data in files.items())


def pack(files: dict[str, str | bytes], layout: int = tarfile.USTAR_FORMAT) -> bytes:
    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode="w", format=layout) as archive:
        for name, content in files.items():
            data = content.encode() if isinstance(content, str) else content
            entry = tarfile.TarInfo(name)
            entry.size = len(data)
            archive.addfile(entry, io.BytesIO(data))
    return output.getvalue()
