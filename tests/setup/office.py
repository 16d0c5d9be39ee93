"""The other computers of the LAN: a DHCP server that also advertises an IPv6 prefix, and a packet capture."""

import contextlib
import socket
import struct
import subprocess
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from failover.machine import BRIDGE, NETWORK
from framework import run

OFFICE = f"{NETWORK}.1"
PREFIX = "fd93::"
LEASES = [f"{NETWORK}.{number}" for number in range(100, 150)]
EVERYONE = "ff:ff:ff:ff:ff:ff"

ETH_P_ALL = 3
SOL_PACKET = 263
PACKET_AUXDATA = 8


@contextlib.contextmanager
def dhcp_server(folder: Path) -> Iterator[None]:
    run("ip", "address", "add", f"{PREFIX}1/64", "dev", BRIDGE, "nodad")
    # Guests on the userspace datapath would get DHCP replies with incomplete checksums, which no wire carries.
    run("ethtool", "--offload", BRIDGE, "tx", "off")
    options = [f"--dhcp-range={LEASES[0]},{LEASES[-1]},1h", f"--dhcp-range={PREFIX},ra-only", "--enable-ra"]
    options += [f"--interface={BRIDGE}", "--port=0", "--conf-file=/dev/null", "--leasefile-ro", "--dhcp-authoritative"]
    with (
        (folder / "dnsmasq.log").open("w") as log,
        subprocess.Popen(["dnsmasq", "--no-daemon", f"--ra-param={BRIDGE},10", *options], stderr=log) as server,
    ):
        try:
            yield
        finally:
            server.kill()


@dataclass(frozen=True)
class Frame:
    data: bytes
    vlan: int

    @property
    def source(self) -> str:
        return self.data[6:12].hex(":")

    @property
    def udp_port(self) -> int | None:
        """The destination port of UDP over IPv4."""
        is_udp = self.data[12:14] == b"\x08\x00" and self.data[23] == socket.IPPROTO_UDP
        return int.from_bytes(self.data[36:38]) if is_udp else None


class Capture:
    """Records every frame that a machine sends to the LAN."""

    def __init__(self) -> None:
        self.frames: list[Frame] = []
        self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL))
        self._socket.setsockopt(SOL_PACKET, PACKET_AUXDATA, 1)
        self._socket.settimeout(0.1)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._record)

    def _record(self) -> None:
        while not self._stop.is_set():
            with contextlib.suppress(TimeoutError):
                data, [(_, _, about)], _, (interface, _, kind, *_) = self._socket.recvmsg(400, 64)
                if interface not in ("lo", BRIDGE) and kind != socket.PACKET_OUTGOING:
                    self.frames.append(Frame(data, struct.unpack_from("H", about, 16)[0] & 0xFFF))

    def has(self, mark: bytes) -> bool:
        return any(mark in frame.data for frame in self.frames)

    def __enter__(self) -> "Capture":
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()
        self._socket.close()


def _with_checksum(data: bytes, offset: int, pseudo_header: bytes = b"") -> bytes:
    summed = pseudo_header + data + b"\0" * (len(data) % 2)
    checksum = 0xFFFF - int.from_bytes(summed) % 0xFFFF
    return data[:offset] + checksum.to_bytes(2) + data[offset + 2 :]


def _mac(text: str) -> bytes:
    return bytes.fromhex(text.replace(":", ""))


def udp(mac: str, source: tuple[str, int], destination: tuple[str, int], payload: bytes, to: str = EVERYONE) -> bytes:
    """A frame from the MAC address `mac` to the MAC address `to`."""
    datagram = struct.pack("!HHHH", source[1], destination[1], 8 + len(payload), 0) + payload
    addresses = socket.inet_aton(source[0]) + socket.inet_aton(destination[0])
    header = struct.pack("!BBHIBBH", 0x45, 0, 20 + len(datagram), 0, 64, socket.IPPROTO_UDP, 0) + addresses
    return _mac(to) + _mac(mac) + b"\x08\x00" + _with_checksum(header, 10) + datagram


def dhcp_request(mac: str, source: str, client: tuple[str, str], mark: bytes) -> bytes:
    """A broadcast that names the MAC address and the IP address of `client`. It has no type, so servers ignore it."""
    request = b"\x01\x01\x06" + bytes(9) + socket.inet_aton(client[1]) + bytes(12) + _mac(client[0]) + bytes(10) + mark
    return udp(mac, (source, 68), ("255.255.255.255", 67), request.ljust(200, b"\0"))


def acknowledge_lease(mac: str, lease: str, destination: str, to: str) -> None:
    """Sends a DHCP reply that nobody has asked for."""
    reply = b"\x02" + bytes(15) + socket.inet_aton(lease) + bytes(8) + _mac(mac)
    reply = reply.ljust(236, b"\0") + bytes.fromhex("63825363 350105 ff")
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as wire:
        wire.sendto(udp("02:00:00:00:01:00", (OFFICE, 67), (destination, 68), reply, to), (BRIDGE, 0))


def arp(mac: str, claimed: str, padding: bytes) -> bytes:
    request = struct.pack("!HHBBH", 1, 0x0800, 6, 4, 1) + _mac(mac) + socket.inet_aton(claimed)
    return b"\xff" * 6 + _mac(mac) + b"\x08\x06" + request + bytes(6) + socket.inet_aton(OFFICE) + padding


def eui64(prefix: str, mac: str) -> str:
    own = _mac(mac)
    interface = bytes([own[0] ^ 2]) + own[1:3] + b"\xff\xfe" + own[3:]
    return socket.inet_ntop(socket.AF_INET6, socket.inet_pton(socket.AF_INET6, prefix)[:8] + interface)


def router_advertisement(mac: str, mark: bytes) -> bytes:
    """`mark` is in an option that receivers ignore."""
    message = struct.pack("!BBH12xBB30s", 134, 0, 0, 253, 4, mark)
    addresses = b"".join(socket.inet_pton(socket.AF_INET6, it) for it in (eui64("fe80::", mac), "ff02::1"))
    message = _with_checksum(message, 2, addresses + struct.pack("!II", len(message), socket.IPPROTO_ICMPV6))
    header = struct.pack("!IHBB", 6 << 28, len(message), socket.IPPROTO_ICMPV6, 255) + addresses
    return _mac("33:33:00:00:00:01") + _mac(mac) + b"\x86\xdd" + header + message
