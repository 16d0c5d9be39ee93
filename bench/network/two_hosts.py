"""A control node, a joined host and an office computer on one switch, all in the namespaces of one kernel."""

import json
import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import requests  # type: ignore[import-untyped]

#: Runs shell commands as root, in the folder that has `kodiak` and `stream.pl`, and returns their output.
Shell = Callable[[str], str]

NETWORK = "10.77.0"
OFFICE = f"{NETWORK}.1"
TIMEOUT = 900


@dataclass(frozen=True)
class Machine:
    name: str
    number: int
    #: Prefixes a command.
    enter: str

    @property
    def address(self) -> str:
        return f"{NETWORK}.{self.number}"

    @property
    def kodiak(self) -> str:
        return f"{self.enter} env KODIAK_DATA=$PWD/{self.name} ./kodiak"


@dataclass(frozen=True)
class Endpoint:
    """A network namespace that receives streams."""

    namespace: str
    address: str


CONTROL = Machine("control", 11, "")
JOINED = Machine("joined", 12, "ip netns exec joined")


def wait_until(what: str, attempt: Callable[[], object]) -> None:
    """Repeats an attempt until it raises no error."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        try:
            attempt()
        except (AssertionError, requests.RequestException) as error:
            if time.monotonic() > deadline:
                raise TimeoutError(what) from error
            time.sleep(3)
        else:
            return


class TwoHosts:
    def __init__(self, shell: Shell) -> None:
        self.shell = shell
        self.session = requests.Session()
        self.session.trust_env = False
        self.neutron = ""
        shell("""ip netns add switch; ip netns add joined; ip -n joined link set lo up
            ip -n switch link add wire up type bridge""")
        self._add_card("", "card", "control")
        self._add_card(JOINED.enter, "card", "joined")
        for machine in CONTROL, JOINED:
            shell(f"{machine.enter} ip address add {machine.address}/24 dev card")

        shell("ip netns add office")
        self._add_card("ip netns exec office", "eth0", "office")
        self.office = self._endpoint("office", OFFICE, "eth0")

    def _add_card(self, enter: str, name: str, port: str) -> None:
        self.shell(f"""{enter} ip link add {name} up type veth peer name {port} netns switch
            ip -n switch link set dev {port} master wire up""")

    def _endpoint(self, namespace: str, address: str, device: str = "eth0") -> Endpoint:
        self.shell(f"""ip -n {namespace} address add {address}/24 dev {device}
            ip -n {namespace} link set dev {device} up
            setsid ip netns exec {namespace} perl stream.pl </dev/null >/dev/null 2>&1 &""")
        return Endpoint(namespace, address)

    def bridged_guest(self, machine: Machine) -> Endpoint:
        """A guest on a plain Linux bridge, with a card of its own."""
        name, ip = f"plain{machine.number}", f"{machine.enter} ip"
        self._add_card(machine.enter, "plaincard", name)
        self.shell(f"""ip netns add {name}; {ip} link add plain up type bridge
            {ip} link add plaintap up master plain type veth peer name eth0 netns {name}
            {ip} link set dev plaincard master plain""")
        return self._endpoint(name, f"{NETWORK}.{machine.number + 10}")

    def start(self) -> None:
        self.shell(f"""export KODIAK__HOST__TUNNEL_ADDRESS={CONTROL.address}
            export KODIAK__COMPUTE__HOSTS__LISTEN={CONTROL.address}:8775
            {CONTROL.kodiak} up -d""")
        [token] = re.findall(r"kodiakhost1-\S+", self.shell(f"{CONTROL.kodiak} host token joined"))[:1]
        self.shell(f"KODIAK_TOKEN={token} {JOINED.kodiak} host join --driver qemu; {JOINED.kodiak} up -d")

        endpoints = json.loads(self.shell("cat control/endpoints.json"))
        login, domain = endpoints["identity"], {"id": "default"}
        user = {"name": login["user"], "domain": domain, "password": login["password"]}
        identity = {"methods": ["password"], "password": {"user": user}}
        auth = {"identity": identity, "scope": {"project": {"name": "admin", "domain": domain}}}
        response = self.session.post(f"{login['auth_url']}/auth/tokens", json={"auth": auth}, timeout=TIMEOUT)
        self.session.headers["X-Auth-Token"] = response.headers["X-Subject-Token"]
        self.neutron = f"{endpoints['network']}/v2.0"

        [group] = self.call("GET", "security-groups?name=default")["security_groups"]
        rule = {"security_group_id": group["id"], "direction": "ingress", "protocol": "tcp"}
        self.call("POST", "security-group-rules", {"security_group_rule": rule})
        for machine in CONTROL, JOINED:
            self.wait_for(f"test -e {machine.name}/host/pids/ovn-controller")

    def wait_for(self, command: str) -> None:
        wait_until(command, lambda: self.shell(command))

    def call(self, method: str, path: str, body: object = None) -> Any:
        response = self.session.request(method, f"{self.neutron}/{path}", json=body, timeout=TIMEOUT)
        assert response.ok, response.text
        return response.json()

    def network(self, name: str) -> str:
        return str(self.call("GET", f"networks?name={name}")["networks"][0]["id"])

    def has_kernel_datapath(self) -> bool:
        return self.shell("test ! -e control/host/live/datapath || echo yes") != ""

    def guest(self, machine: Machine, network: str, address: str) -> tuple[Endpoint, str]:
        """Plugs a namespace into the switch in place of a guest's tap. Also returns the ID of its port."""
        wanted = {"network_id": self.network(network), "fixed_ips": [{"ip_address": address}]}
        port = self.call("POST", "ports", {"port": wanted})["port"]
        mtu = self.call("GET", f"networks/{port['network_id']}")["network"]["mtu"]
        name = f"{network}{machine.number}"
        self.shell(f"""pid=$(head -1 {machine.name}/host/pids/namespace | cut -d' ' -f1); ip netns add {name}
            ip -n {name} link add eth0 address {port["mac_address"]} mtu {mtu} type veth peer name {name} netns $pid
            nsenter -t $pid -n ip link set dev {name} up
            nsenter -t $pid -n -m env OVS_RUNDIR=/run/live ovs-vsctl add-port br-int {name} \\
                -- set interface {name} external_ids:iface-id={port["id"]}""")
        if not self.has_kernel_datapath():
            self.shell(f"ip netns exec {name} ethtool --offload eth0 tx off")
        endpoint = self._endpoint(name, address)
        self.shell(f"ip -n {name} route add default via {address.rpartition('.')[0]}.1")
        return endpoint, port["id"]

    def start_helper(self, machine: Machine) -> None:
        self.shell(f"setsid {machine.kodiak} lan serve card </dev/null >{machine.name}.helper.log 2>&1 &")

    def send(self, source: Endpoint, target: Endpoint, seconds: int) -> float:
        """Returns MiB/s."""
        return int(self.shell(f"ip netns exec {source.namespace} perl stream.pl {target.address} {seconds}")) / 2**20
