"""Where the nodes of a store run: on loopback, or each in a network namespace of its own."""

import os
import subprocess
import sys
import typing

NETWORK = "10.92.0"
#: Set for the program that has been started again within namespaces of its own.
INSIDE = "KODIAK_BENCH_INSIDE"


class Host(typing.NamedTuple):
    """An address, and the words before a command that make it run there."""

    address: str = "127.0.0.1"
    enter: tuple = ()


def ip(words):
    subprocess.run(["ip", *words.split()], check=True)


def namespaces(names, before=lambda: None):
    """Hosts by their names, joined by veth and a bridge. Needs root.

    The program starts again in a network of its own, which reaches nothing else and is gone with it: whatever has to be
    downloaded, `before` does.
    """
    if INSIDE not in os.environ:
        before()
        os.execvpe("unshare", ["unshare", "--net", "--mount", sys.executable, *sys.argv], os.environ | {INSIDE: "1"})
    os.makedirs("/run/netns", exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "netns", "/run/netns"], check=True)
    ip("link set lo up")
    ip("link add bench up type bridge")
    ip(f"address add {NETWORK}.1/24 dev bench")
    hosts = {}
    for number, name in enumerate(names, 11):
        ip(f"netns add {name}")
        ip(f"link add {name} up master bench type veth peer name eth0 netns {name}")
        for words in (f"address add {NETWORK}.{number}/24 dev eth0", "link set eth0 up", "link set lo up"):
            ip(f"-netns {name} {words}")
        hosts[name] = Host(f"{NETWORK}.{number}", ("ip", "netns", "exec", name))
    return hosts
