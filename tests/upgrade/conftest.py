"""Runs each test against every fixture, in every scenario that the test's markers allow."""

import shutil
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest
from harness.client import Client, signing_clock
from harness.fixture import Fixture
from harness.system import MissingFacility, enter_private_network, require
from harness.webhook import receive_events

#: The only fixture on which `make compatibility` runs every test that is not marked `long`.
GATE_FIXTURE = "129f0471-single"
#: On the older `single` fixtures it runs only these files, without the tests marked `once`.
GATE_FILES = {"test_stored_s3.py", "test_stored_identity.py", "test_stored_images.py"}


@dataclass(frozen=True)
class Scenario:
    fixture: Fixture
    #: The node that receives the requests.
    via: str = "n1"
    down: str | None = None
    #: Deletes the indexes first, so the node has to decode every record in its log segments.
    reindexed: bool = False
    #: Adds a device and converts the node to a cluster, before the current build has served its data.
    grown: bool = False

    def __str__(self):
        variant = "reindexed" if self.reindexed else f"{self.down}-down" if self.down else self.via
        return f"{self.fixture.name}-{'grown' if self.grown else variant}"

    def is_in_gate(self, test):
        """The gate must take at most a minute on two cores."""
        if self != Scenario(self.fixture) or self.fixture.folder.name != "single":
            return False
        is_cheap = test.path.name in GATE_FILES and test.get_closest_marker("once") is None
        return self.fixture.name == GATE_FIXTURE or is_cheap

    @property
    def copy(self):
        """Scenarios with the same value can share one restored copy."""
        return (self.fixture, self.reindexed, self.grown)


def scenarios_of(fixture):
    nodes = fixture.manifest["nodes"]
    degraded = Scenario(fixture, down=nodes[-1]) if fixture.is_cluster else Scenario(fixture, reindexed=True)
    grown = [] if fixture.is_cluster else [Scenario(fixture, grown=True)]
    return [*(Scenario(fixture, via=node) for node in nodes), degraded, *grown]


SCENARIOS = [scenario for fixture in Fixture.discover() for scenario in scenarios_of(fixture)]
MARKERS = {
    "once": ("run in one scenario per fixture", lambda scenario: scenario == Scenario(scenario.fixture)),
    "first_node": ("send requests only to the first node", lambda scenario: scenario.via == "n1"),
    "cluster": ("run only on cluster fixtures", lambda scenario: scenario.fixture.is_cluster),
    "erasure_policy": (
        "run only on fixtures that have an added erasure-coded policy",
        lambda scenario: scenario.fixture.is_cluster or "erasure" in scenario.fixture.manifest,
    ),
    "stores": (
        "run only on fixtures whose manifest has these keys",
        lambda scenario, *keys: all(key in scenario.fixture.manifest for key in keys),
    ),
    "lacks": (
        "run only on fixtures whose manifest lacks this key",
        lambda scenario, key: key not in scenario.fixture.manifest,
    ),
}


def pytest_configure(config):
    for name, (description, _) in MARKERS.items():
        config.addinivalue_line("markers", f"{name}: {description}")
    config.addinivalue_line("markers", "long: runs in make test-all, but not in the gate")
    config.addinivalue_line("filterwarnings", "ignore::urllib3.exceptions.InsecureRequestWarning")


def pytest_generate_tests(metafunc):
    marks = [mark for mark in metafunc.definition.iter_markers() if mark.name in MARKERS]
    scenarios = [it for it in SCENARIOS if all(MARKERS[mark.name][1](it, *mark.args) for mark in marks)]
    assert scenarios, "no fixture matches this test"
    test = metafunc.definition
    cases = [pytest.param(it, id=str(it), marks=() if it.is_in_gate(test) else pytest.mark.long) for it in scenarios]
    metafunc.parametrize("scenario", cases)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items):
    # Any order works, but this one restarts the fewest nodes.
    # Tests from other folders go first, before this process leaves the host's network.
    def position(item):
        is_upgrade_test = item.path.parent == Path(__file__).parent
        return SCENARIOS.index(item.callspec.params["scenario"]) if is_upgrade_test else -1

    items.sort(key=position)


class Runner:
    """Keeps one copy running at a time, because all cluster fixtures use the same addresses."""

    def __init__(self, stack):
        self.deployment = self.client = self.events = None
        self._stack = stack
        self._scenario = self._copy = None
        # A scenario that cannot start fails its remaining tests immediately, without another timeout.
        self._errors = {}
        try:
            enter_private_network()
        except MissingFacility as error:
            self._errors = {scenario: error for scenario in SCENARIOS if scenario.fixture.has_fixed_addresses}

    def enter(self, scenario):
        if scenario in self._errors:
            raise self._errors[scenario].with_traceback(None)
        if scenario == self._scenario:
            return
        try:
            if self._copy != scenario.copy:
                self._restore(scenario)
            self.deployment.start()
            if scenario.down:
                self.deployment.nodes[scenario.down].stop()
            self.client = Client(self.deployment.nodes[scenario.via], scenario.fixture.manifest["credentials"])
            self._scenario = scenario
        except Exception as error:
            self._errors[scenario] = error
            self._scenario = self._copy = None
            self._stack.close()
            raise

    def restart(self):
        """Restarts all nodes and returns a client for the new ports."""
        scenario, self._scenario = self._scenario, None
        self.deployment.close()
        self.enter(scenario)
        return self.client

    def unstarted(self, scenario):
        """Returns a stopped copy that the current build has never run on. The next test gets another copy."""
        if scenario in self._errors:
            raise self._errors[scenario].with_traceback(None)
        self._restore(scenario)
        self._scenario = self._copy = None
        return self.deployment

    def _restore(self, scenario):
        self._stack.close()
        self.deployment = self._stack.enter_context(scenario.fixture.restore())
        self._stack.enter_context(signing_clock(self.deployment.first.clock))
        if "settings" in scenario.fixture.manifest:
            self.events = self._stack.enter_context(receive_events())
        self._copy = scenario.copy
        if scenario.reindexed:
            indexes = list(self.deployment.first.folder.glob("*/index"))
            assert indexes, "the fixture has no index folder"
            for index in indexes:
                shutil.rmtree(index)
        if scenario.grown:
            node = self.deployment.first
            device = f"d{len(node.devices()) + 1}"
            options = ["--class=ssd"] if "layout" in scenario.fixture.manifest else []
            node.cli("device", "add", device, node.folder / device, *options)
            node.cli("cluster", "convert", "--cluster-listen", "127.0.0.1:0")
            self.deployment.start()
            self.deployment.wait_until_settled()


@pytest.fixture(scope="session")
def runner():
    with ExitStack() as stack:
        yield Runner(stack)


@pytest.fixture
def deployment(runner, scenario):
    try:
        runner.enter(scenario)
    except MissingFacility as error:
        pytest.skip(f"missing: {error}")
    yield runner.deployment
    # pytest shows this output only for failed tests.
    print_logs(runner.deployment)


@pytest.fixture
def stopped(runner, scenario):
    """A copy of the fixture for this test alone. The current build has never run on it."""
    try:
        copy = runner.unstarted(scenario)
    except MissingFacility as error:
        pytest.skip(f"missing: {error}")
    yield copy
    print_logs(copy)


def print_logs(deployment):
    for name, node in (deployment.nodes | deployment.hosts | deployment.sites).items():
        print(f"--- log of {name}\n{node.log_tail()}")


@pytest.fixture
def client(runner, deployment):
    return runner.client


@pytest.fixture
def qemu():
    try:
        require("qemu-io", "qemu-nbd")
    except MissingFacility as error:
        pytest.skip(f"missing: {error}")


@pytest.fixture
def manifest(scenario):
    return scenario.fixture.manifest
