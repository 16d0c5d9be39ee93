"""Measures one TCP stream through Kodiak's switch, beside the same stream through a plain Linux bridge.

Run it with `make bench-network`. Namespaces stand in for the guests, and veth pairs for the cards.
"""

import argparse
import contextlib
import shlex
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2] / "tests/server"))

from server import Server  # type: ignore[import-not-found]
from two_hosts import CONTROL, JOINED, NETWORK, Endpoint, Shell, TwoHosts, wait_until

STREAM = Path(__file__).with_name("stream.pl")
#: The ports of the identity and network APIs.
API_PORTS = (5000, 9696)

Route = tuple[Endpoint, Endpoint]


@contextlib.contextmanager
def this_machine(folder: Path) -> Iterator[Shell]:
    def shell(script: str) -> str:
        done = subprocess.run(["sh", "-ec", script], cwd=folder, capture_output=True, text=True)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    # The mounts of `ip netns` end with this process's own mount namespace.
    shell("mkdir -p /run/netns; mount -t tmpfs netns /run/netns; mount -t sysfs sysfs /sys")
    yield shell


@contextlib.contextmanager
def emulated_server(folder: Path, image: Path) -> Iterator[Shell]:
    with contextlib.closing(Server(image, folder)) as server:
        wait_until("the server has booted", lambda: server.run("true"))
        # Root's daemons have no capabilities over another user's private folder.
        server.run("chmod 755 .")
        for name in "kodiak", STREAM.name:
            server.copy(folder / name)
        forwards = [f"-L{port}:127.0.0.1:{port}" for port in API_PORTS]
        with subprocess.Popen(["ssh", "-N", *forwards, *server.ssh[1:]]) as tunnel:
            try:
                yield lambda script: str(server.run(f"sudo sh -ec {shlex.quote(script)}"))
            finally:
                tunnel.kill()


class Comparison:
    def __init__(self, hosts: TwoHosts, seconds: int, rounds: int) -> None:
        self.hosts = hosts
        self.seconds = seconds
        self.rounds = rounds

    def report(self, title: str, own: Route, plain: Route, target: float | None = None) -> None:
        """Alternates between the two routes. Kodiak's own processes carry no packet, so they are frozen meanwhile."""
        wait_until(title, lambda: self.hosts.send(*own, 1))
        self.hosts.shell("pkill -STOP -x kodiak")
        try:
            rates = [[self.hosts.send(*route, self.seconds) for route in (own, plain)] for _ in range(self.rounds)]
        finally:
            self.hosts.shell("pkill -CONT -x kodiak")

        kodiak, bridge = (statistics.median(column) for column in zip(*rates, strict=True))
        ratios = sorted(ours / theirs for ours, theirs in rates)
        ratio = statistics.median(ratios)
        line = f"{title}: {kodiak:.1f} and {bridge:.1f} MiB/s, ratio {ratio:.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})"
        if target is not None:
            line += f", target {target}: {'met' if ratio >= target else 'MISSED'}"
        print(line, flush=True)


def measure(hosts: TwoHosts, compare: Comparison) -> None:
    office, plain, other_plain = hosts.office, hosts.bridged_guest(CONTROL), hosts.bridged_guest(JOINED)
    hosts.start()
    is_kernel = hosts.has_kernel_datapath()
    print(f"Datapath: {'kernel' if is_kernel else 'userspace'}", flush=True)
    if not is_kernel:
        # The userspace datapath completes no checksums, which a real wire would have.
        hosts.shell("ip netns exec office ethtool --offload eth0 tx off")

    near, port = hosts.guest(CONTROL, "private", "10.0.0.11")
    far, _ = hosts.guest(JOINED, "private", "10.0.0.12")
    compare.report("Between hosts, not attached", (near, far), (plain, other_plain))

    hosts.shell(f"{CONTROL.kodiak} lan enable card {NETWORK}.200-{NETWORK}.209")
    for machine in CONTROL, JOINED:
        hosts.start_helper(machine)
        hosts.shell(f"{machine.kodiak} lan attach card")
    if is_kernel:
        for machine in CONTROL, JOINED:
            hosts.wait_for(f"{machine.enter} nft list ruleset | grep incoming")
    compare.report("Between hosts, attached", (near, far), (plain, other_plain), 0.6)

    direct, _ = hosts.guest(CONTROL, "lan", f"{NETWORK}.31")
    compare.report("To the LAN, directly", (direct, office), (plain, office), 0.8)
    compare.report("From the LAN, directly", (office, direct), (office, plain), 0.8)

    wanted = {"floating_network_id": hosts.network("public"), "port_id": port}
    address = hosts.call("POST", "floatingips", {"floatingip": wanted})["floatingip"]["floating_ip_address"]
    compare.report("To the LAN, from a floating IP", (near, office), (plain, office))
    compare.report("From the LAN, to a floating IP", (office, Endpoint(near.namespace, address)), (office, plain))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kodiak", type=Path, help="the program")
    parser.add_argument("--server", type=Path, help="the output of tests/server/image. Default: this machine's kernel")
    parser.add_argument("--seconds", type=int, default=5, help="the length of a stream")
    parser.add_argument("--rounds", type=int, default=5, help="the streams on each route")
    given = parser.parse_args()

    with tempfile.TemporaryDirectory(prefix="kodiak-bench.") as name:
        folder = Path(name)
        subprocess.run(["strip", "-o", folder / "kodiak", given.kodiak], check=True)
        shutil.copy(STREAM, folder)
        with emulated_server(folder, given.server) if given.server else this_machine(folder) as shell:
            hosts = TwoHosts(shell)
            measure(hosts, Comparison(hosts, given.seconds, given.rounds))


if __name__ == "__main__":
    main()
