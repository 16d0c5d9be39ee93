"""Injects one fault after another into a cloud with clients, and records what `status` predicted for each."""

import contextlib
import random
import time
from collections import Counter
from collections.abc import Sequence

from framework import wait_until

from . import checks
from .apis import Apis
from .clients import start_clients
from .cloud import TIMEOUT, Cloud, NotReady, Role, spare_nodes
from .faults import Extent, Step
from .history import ADDRESS, History, Kind, Round, Service
from .machine import Machine
from .servers import Servers
from .volumes import Volume
from .workers import Workers

VOLUMES = 3
#: Each of these is acknowledged only after a write to the store or to the database.
CHANGES = (Kind.OBJECT, Kind.RESOURCE)


class Trial:
    """It continues after a violation for as long as the cloud recovers, so one run can find several."""

    def __init__(self, cloud: Cloud, history: History, seed: int) -> None:
        self._cloud = cloud
        self._history = history
        self._seed = seed
        self._numbers = random.Random(seed)
        self._volumes: list[Volume] = []
        self._servers: Servers | None = None
        self._violations: list[str] = []

    def run(self, steps: Sequence[Step]) -> list[str]:
        """Returns the violations."""
        cloud = self._cloud
        cloud.wait_until_protected()
        apis = Apis(cloud)
        self._volumes = [Volume(it, apis, self._history, cloud.machines) for it in range(VOLUMES)]
        self._servers = Servers(apis, cloud.machines) if cloud.has_servers else None

        with Workers() as workers:
            ledgers = start_clients(workers, apis, self._history, cloud.hosts(), self._seed)
            for volume in self._volumes:
                workers.start(volume.compete, workers, random.Random(f"{self._seed} {volume.name}"))
            has_recovered = self._inject_all(steps, workers)

        if has_recovered:
            for each in [*ledgers, *self._volumes]:
                each.audit()
        self._check()

        counts = Counter(it.kind for it in self._history.operations if it.is_ok)
        print(f"{len(self._history.rounds)} faults; acknowledged:", *(f"{n} {kind}" for kind, n in counts.items()))
        return self._violations

    def _inject_all(self, steps: Sequence[Step], workers: Workers) -> bool:
        """Returns whether the cloud has recovered from the last fault."""
        everything = self._services(list(self._cloud.hosts())) + self._all_volumes(())
        assert self._wait_for(everything, self._history.now()), "the cloud does not work without faults"
        target = self._wait_for_permission(steps[0].role)

        next_roles = [*(step.role for step in steps[1:]), Role.PRIMARY]
        for number, (step, next_role) in enumerate(zip(steps, next_roles, strict=True), 1):
            print(f"{time.strftime('%T', time.gmtime())} fault {number}: {step} on {target}", flush=True)
            round = Round(number, str(step), target.name, self._history.now())
            self._history.rounds.append(round)
            self._inject(step, target, round)

            round.restored = everything if step is steps[-1] else self._services(list(self._cloud.hosts()))
            is_serving = self._wait_for(round.restored, round.healed)
            if self._servers and is_serving:
                is_serving = self._restore_servers(self._servers, round)
            try:
                # The next fault follows the first permission, which is the most likely to be wrong.
                target = self._wait_for_permission(next_role, TIMEOUT if is_serving else 0)
            except NotReady as objection:
                round.objection = str(objection)
            round.ended = self._history.now()

            print(f"  lasted {round.healed - round.began:.0f} s, recovery took {round.ended - round.healed:.0f} s")
            workers.raise_errors()
            self._check()
            if round.objection or not is_serving:
                return False
        return True

    def _inject(self, step: Step, target: Machine, round: Round) -> None:
        with step.fault.inject(self._cloud, target):
            time.sleep(step.seconds)
            round.settled = self._history.now()
            if step.is_long:
                round.promised = self._promised(step.fault.extent, target)
                self._wait_for(round.promised, round.settled)
            if step.is_long and step.fault.extent == Extent.MACHINE:
                with contextlib.suppress(NotReady):
                    round.spare_nodes = spare_nodes(self._cloud.status(self._cloud.others(target)[0]))
                if self._servers:
                    round.servers_without = self._servers.wait_until_running(self._cloud.others(target))
            round.healed = self._history.now()

    def _restore_servers(self, servers: Servers, round: Round) -> bool:
        """Returns whether all run again, on the machines that are all alive now."""
        round.servers_after = servers.wait_until_running(self._cloud.machines)
        if any(checks.misplaced_servers(round.servers_after)):
            return False
        servers.spread(round.servers_after)
        return True

    def _promised(self, extent: Extent, target: Machine) -> list[Service]:
        others = [it.name for it in self._cloud.others(target)]
        if extent == Extent.CLOUD:
            return []
        if extent == Extent.LINK:
            return self._services(others[1:])

        services = self._services([*others, ADDRESS] if self._cloud.address else others)
        return services + (self._all_volumes(tuple(others)) if extent == Extent.MACHINE else [])

    def _services(self, ways: Sequence[str]) -> list[Service]:
        return [Service(kind, (via,)) for via in ways for kind in CHANGES]

    def _all_volumes(self, via: tuple[str, ...]) -> list[Service]:
        return [Service(Kind.VOLUME, via, volume.name) for volume in self._volumes]

    def _wait_for(self, services: Sequence[Service], start: float) -> bool:
        """A timeout is no error here: the checks report it from the history."""

        def all_work() -> bool:
            return not checks.missing_services(self._history.operations[:], services, start, self._history.now())

        try:
            return wait_until("the services work", all_work, TIMEOUT, interval=0.5)
        except AssertionError:
            return False

    def _wait_for_permission(self, role: Role, timeout: float = TIMEOUT) -> Machine:
        """Returns the role's machine once `status` and `may-stop` allow it to fail. Raises `NotReady` on a timeout."""
        asked = self._numbers.choice(self._cloud.machines)

        def permitted() -> Machine:
            target = self._cloud.roles(asked)[role]
            self._cloud.require_may_stop(asked, target)
            return target

        try:
            return wait_until("a node may fail", permitted, timeout, retry_on=NotReady, interval=1)
        except AssertionError as error:
            raise NotReady(error.__cause__ or error) from error

    def _check(self) -> None:
        known = set(self._violations)
        for violation in checks.violations(self._history.snapshot(), self._history.rounds):
            if violation not in known:
                print(f"  VIOLATION: {violation}", flush=True)
                self._violations.append(violation)
