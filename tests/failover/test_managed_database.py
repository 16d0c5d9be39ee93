"""The managed database follows the cluster's members, and an operator can recover, restore, adopt and upgrade it."""

import json
import os
import re
import signal
import subprocess
from pathlib import Path

import pytest
from framework import log_in, wait_until

from .apis import Apis, successful
from .cloud import TIMEOUT, ExternalCloud, ManagedCloud, NotReady, Role, spare_nodes
from .machine import DATA, KODIAK, Lan

DATABASE = DATA / "database"


class Cloud(ManagedCloud):
    address = None

    def join(self, machine, through, name=None, zone=None):
        [token, *_] = re.findall(r"kodiak1-[\w-]{20,}", through.kodiak("cluster", "token").stdout)
        machine.power_on()
        options = ["--node", name or machine.name, "--zone", zone or machine.number, "--devices", 1]
        machine.kodiak("cluster", "join", *options, *machine.listeners(), "--token", token)
        self.start_services(machine)

    def wait_for(self, machine, what, accept):
        return wait_until(what, lambda: self.status(machine), TIMEOUT, accept=accept, retry_on=NotReady, interval=2)

    def wait_for_members(self, machine, names):
        def is_settled(status):
            database = status["database"]
            current = [database["primary"], *database["synchronous"]]
            is_ready = not codes(status) & {"standby-unready", "database-down", "control-plane-down", "repair-pending"}
            return is_ready and set(current) == set(database["members"]) == set(names)

        return self.wait_for(machine, f"the database is on {names}", is_settled)


class Projects:
    """Changes that must survive."""

    def __init__(self, cloud):
        self.cloud = cloud
        self.apis = Apis(cloud)
        self.created = set()

    def log_in(self, machine):
        def token():
            return log_in(f"http://{machine.address}:5000/v3", "admin", self.cloud.credentials.password, "admin")

        self.apis.token = wait_until("a login", token, TIMEOUT, retry_on=(AssertionError, OSError), interval=1)

    def create(self, machine):
        name = f"project-{len(self.created)}"

        def is_created():
            response = self.apis.identity(machine.address, "POST", "/projects", json={"project": {"name": name}})
            return response.status_code == 409 or successful(response)

        wait_until("a project is created", is_created, TIMEOUT, accept=lambda _: True, retry_on=OSError, interval=1)
        self.created.add(name)

    def check(self, machine):
        """Also proves that the database takes writes."""
        self.create(machine)
        listed = successful(self.apis.identity(machine.address, "GET", "/projects")).json()["projects"]
        assert {it["name"] for it in listed} >= self.created


def codes(status):
    return {finding["code"] for finding in status["findings"]}


def stop(machine, *options):
    machine.hold_service("kodiak")
    # The command refuses while the node is starting.
    wait_until("Kodiak stops", lambda: machine.kodiak("down", *options), retry_on=AssertionError, interval=1)


def kill_when_exists(machine, file, *arguments):
    """Kills a command and its process group, as Ctrl-C or a closed terminal would, once it has created a file."""
    command = machine.command(KODIAK, *arguments, "--data", DATA)
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, start_new_session=True) as process:
        wait_until(f"{file} exists", machine.path(file).exists, TIMEOUT, interval=0.005)
        os.killpg(process.pid, signal.SIGKILL)
    assert process.returncode == -signal.SIGKILL


def daemons(machine):
    return machine.run("pgrep", "--full", f"{DATABASE}/", check=False).stdout.split()


@pytest.fixture
def lan(root):
    with Lan(root) as lan:
        yield lan
        if keep := os.environ.get("KODIAK_KEEP_LOGS"):
            for machine in (it for it in lan.machines if it.is_on):
                subprocess.run(["cp", "-r", machine.path(DATABASE / "log"), machine.logs], check=False)
            subprocess.run(["cp", "-rT", root / "logs", keep], check=False)


@pytest.fixture
def one_machine(lan):
    cloud = Cloud(lan)
    cloud.spare = cloud.machines[1:]
    cloud.machines = cloud.machines[:1]
    cloud.install()
    return cloud


@pytest.fixture
def three_machines(lan):
    cloud = Cloud(lan)
    cloud.install()
    cloud.wait_until_protected()
    return cloud


def test_the_database_follows_joins_a_replacement_and_removals(lan, one_machine):
    cloud = one_machine
    n1, n2, n3 = lan.machines
    projects = Projects(cloud)
    projects.create(n1)
    assert "database-unprotected" in codes(cloud.wait_for_members(n1, ["n1"]))

    cloud.join(n2, n1)
    status = cloud.wait_for_members(n1, ["n1", "n2"])
    assert "no-failover" in codes(status) and spare_nodes(status) == 0

    cloud.join(n3, n1)
    cloud.wait_for_members(n1, ["n1", "n2", "n3"])
    cloud.wait_for(n1, "the cloud is healthy", lambda status: status["health"] == "healthy" and spare_nodes(status))

    # The machine with the primary dies, and a new one takes its name at another address.
    n1.power_off()
    projects.check(n2)
    assert spare_nodes(cloud.status(n2)) == 0
    assert "database would stop" in n2.kodiak("node", "may-stop", "n3", check=False).stdout
    n2.kodiak("node", "replace", "n1", "n1")
    replacement = lan.add_machine()
    cloud.join(replacement, n2, name="n1", zone=1)
    cloud.wait_for_members(n2, ["n1", "n2", "n3"])

    # A fourth node uses the database without running it, until a member leaves.
    n5 = lan.add_machine()
    cloud.join(n5, n2)
    projects.check(n5)
    assert not daemons(n5)
    leaving = {"n2": n2, "n3": n3}[cloud.status(n5)["database"]["primary"]]
    staying = n3 if leaving is n2 else n2
    n5.kodiak("node", "drain", leaving.name)
    cloud.wait_for_members(n5, ["n1", staying.name, "n5"])
    assert not daemons(leaving)
    projects.check(leaving)

    # Only the two newest machines remain of the database.
    staying.power_off()
    projects.check(replacement)


def test_the_daemons_outlive_a_restart_and_admit_only_members(one_machine):
    [machine] = one_machine.machines
    projects = Projects(one_machine)
    before = daemons(machine)
    assert len(before) == 3

    stop(machine, "--keep-guests")
    machine.release_service("kodiak")
    projects.check(machine)
    assert daemons(machine) == before

    def psql(user, certificate):
        files = f"sslcert={DATABASE}/tls/{certificate}.crt sslkey={DATABASE}/tls/{certificate}.key"
        target = f"host={machine.address} port=8083 user={user} dbname=kodiak {files}"
        return machine.run("psql", "-wAtc", "SHOW is_superuser", target, check=False).stdout.strip()

    assert psql("kodiak", "client") == "off"
    assert psql("postgres", "member") == "on"
    assert psql("postgres", "client") == psql("kodiak", "none") == ""

    def http_status(target, *options):
        quiet = ["--silent", "--insecure", "--http1.1", "--output", "/dev/null", "--write-out", "%{http_code}"]
        return machine.run("curl", *quiet, *options, f"https://{machine.address}:{target}", check=False).stdout

    for target in "8084/patroni", "8085/v2/keys", "8086/version":
        assert http_status(target, "--cert", DATABASE / "tls/member.crt", "--key", DATABASE / "tls/member.key") == "200"
        assert http_status(target) == "000"

    stop(machine)
    assert not daemons(machine)


def test_a_member_changes_its_address(three_machines):
    cloud = three_machines
    projects = Projects(cloud)
    machine = cloud.wait_until_protected()[Role.PRIMARY]
    projects.create(machine)

    stop(machine, "--keep-guests")
    old, machine.address = machine.address, machine.address.rsplit(".", 1)[0] + ".77"
    machine.run("sed", "-i", f"s/{old}/{machine.address}/g", DATA / "kodiak.toml")
    machine.run("ip", "address", "flush", "dev", "eth0", user="root")
    machine.run("ip", "address", "add", f"{machine.address}/24", "dev", "eth0", user="root")
    machine.release_service("kodiak")
    projects.check(machine)

    cloud.wait_for_members(machine, ["n1", "n2", "n3"])
    cloud.others(machine)[0].power_off()
    projects.check(machine)


def test_one_command_recovers_from_the_loss_of_two_machines(lan, three_machines):
    cloud = three_machines
    projects = Projects(cloud)
    survivor = cloud.wait_until_protected()[Role.THIRD]
    assert "nothing to recover" in survivor.kodiak("database", "recover", "--force", check=False).stderr
    projects.create(survivor)

    for machine in cloud.others(survivor):
        machine.power_off()
    cloud.wait_for(survivor, "the outage is reported", lambda status: "database-down" in codes(status))
    checked = survivor.kodiak("database", "recover", check=False)
    assert checked.returncode == 1 and "had every commit" in checked.stdout and "--force" in checked.stderr
    print(checked.stdout, survivor.kodiak("database", "recover", "--force").stdout)

    earlier_token = projects.apis.token
    projects.log_in(survivor)
    projects.check(survivor)
    projects.apis.token = earlier_token
    assert projects.apis.identity(survivor.address, "GET", "/projects").status_code == 401

    new = lan.add_machine()
    cloud.join(new, survivor)
    cloud.wait_for_members(survivor, [survivor.name, new.name])


def test_a_lost_database_comes_back_from_the_backup_in_the_store(one_machine):
    [machine] = one_machine.machines
    projects = Projects(one_machine)
    projects.create(machine)
    created = float(machine.run("date", "+%s.%N").stdout)

    stop(machine, "--keep-guests")
    assert "has a copy" in machine.kodiak("database", "restore", check=False).stderr
    machine.run("sed", "-i", "s/^copy_every = .*/copy_every = 5/", DATA / "kodiak.toml")
    machine.release_service("kodiak")

    def newest_backup():
        metrics = machine.run("curl", "--silent", "http://127.0.0.1:8082/metrics", check=False).stdout
        return max(map(float, re.findall(r"(?m)^kodiak_state_copied_seconds (\S+)", metrics)), default=0)

    wait_until("a backup has the project", newest_backup, TIMEOUT, accept=lambda time: time > created + 5, interval=1)

    stop(machine)
    machine.run("rm", "-r", DATABASE)
    machine.release_service("kodiak")
    one_machine.wait_for(machine, "the loss is reported", lambda status: "database-down" in codes(status))
    stop(machine)
    for file in "postgres.new", "postgres", "pids/patroni":
        kill_when_exists(machine, DATABASE / file, "database", "restore")
    print(machine.kodiak("database", "restore").stdout)
    machine.release_service("kodiak")

    projects.log_in(machine)
    projects.check(machine)


def test_status_reports_a_backup_that_fails_until_it_works_again(one_machine):
    [machine] = one_machine.machines
    stop(machine, "--keep-guests")
    machine.run("sed", "-i", "s/^copy_every = .*/copy_every = 5/", DATA / "kodiak.toml")
    # The backup's temporary file has this name.
    obstacle = DATA / "control.db.copy"
    machine.run("mkdir", obstacle)
    machine.release_service("kodiak")

    one_machine.wait_for(machine, "it is reported", lambda status: "database-backup-failing" in codes(status))
    machine.run("rmdir", obstacle)
    one_machine.wait_for(machine, "it has ended", lambda status: "database-backup-failing" not in codes(status))


def test_a_cloud_on_its_own_patroni_moves_over(lan):
    external = ExternalCloud(lan)
    external.install()
    external.wait_until_protected()
    n1, n2, n3 = external.machines
    projects = Projects(external)
    projects.create(n1)

    migrate = "database", "migrate", "--to", "managed"
    stop(n1)
    assert "kodiak down` on n2, n3" in n1.kodiak(*migrate, check=False).stderr
    stop(n2)
    stop(n3)
    assert "Copied and verified" in n1.kodiak(*migrate).stdout
    assert "already uses" in n1.kodiak(*migrate).stdout

    # A node that was forgotten must not go on with the old database.
    refused = n3.kodiak("up", "-d", check=False)
    assert refused.returncode != 0 and "kodiak database migrate --to managed" in refused.stderr

    for machine in n2, n3:
        assert "n1 has copied" in machine.kodiak(*migrate).stdout
    for machine in external.machines:
        for service in "patroni", "etcd":
            machine.hold_service(service)
            machine.signal(signal.SIGTERM, [external.pid(machine, service)])
        machine.release_service("kodiak")

    def database():
        return json.loads(n3.kodiak("status", "--json", check=False).stdout or "{}").get("database", {})

    wait_until("two standbys", database, TIMEOUT, accept=lambda it: len(it.get("synchronous", [])) == 2, interval=2)
    assert database()["managed"]
    projects.check(n3)


def test_a_cloud_moves_from_debian_12_to_13_one_machine_at_a_time(three_machines):
    if "KODIAK_DEBIAN13" not in os.environ:
        pytest.skip("needs KODIAK_DEBIAN13=$(tests/failover/debian13)")
    cloud = three_machines
    projects = Projects(cloud)
    names = ["n1", "n2", "n3"]

    def upgrade():
        return cloud.wait_until_protected()[Role.PRIMARY].kodiak("database", "upgrade", check=False)

    for machine in cloud.machines:
        assert "Upgrading" not in upgrade().stdout
        stop(machine)
        machine.power_off()
        machine.usr = Path(os.environ["KODIAK_DEBIAN13"])
        machine.power_on()
        machine.start_service("kodiak", KODIAK, "up", "--data", DATA)
        cloud.wait_for_members(machine, names)
        projects.check(machine)

    # pg_upgrade creates the last of these while it runs a server on each folder in turn.
    for file in "postgres.new/PG_VERSION", "postgres.new/pg_upgrade_output.d", "postgres.new/postmaster.opts":
        primary = cloud.wait_until_protected()[Role.PRIMARY]
        primary.run("rm", "-rf", DATABASE / "postgres.new")
        kill_when_exists(primary, DATABASE / file, "database", "upgrade")
        cloud.wait_for_members(primary, names)
        projects.check(primary)
        assert primary.path(DATABASE / "postgres/PG_VERSION").read_text() == "15\n"

    upgraded = upgrade()
    assert upgraded.returncode == 0, upgraded.stderr
    cloud.wait_for_members(cloud.machines[0], names)
    for machine in cloud.machines:
        assert machine.path(DATABASE / "postgres/PG_VERSION").read_text() == "17\n"

    primary = cloud.wait_until_protected()[Role.PRIMARY]
    primary.power_off()
    projects.check(cloud.others(primary)[0])
