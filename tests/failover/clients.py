"""Clients that create, read and delete objects, resources and tokens through every machine and the one address."""

import itertools
import random
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

import requests
from framework import wait_until

from .apis import Apis, successful
from .cloud import TIMEOUT
from .history import Action, History, Kind, Outcome
from .workers import Workers

#: Mean seconds between the steps of a client. A step has up to five requests.
STEP_SECONDS = 2.5
#: Items of a kind that are kept, and deleted ones that wait for another read. Each thus outlives a failover.
BACKLOG = 10
#: An object is stored with its metadata or in blocks, depending on its size.
OBJECT_SIZES = [100, 5_000, 200_000]


@dataclass(frozen=True)
class Item:
    name: str
    #: What the API calls it: a key, an ID or the token itself.
    handle: str


class Items(ABC):
    """One type of thing that clients create. A response of 404 to `send` means that the item is absent."""

    kind: Kind

    def __init__(self, apis: Apis) -> None:
        self.apis = apis

    @abstractmethod
    def create(self, host: str, name: str) -> str:
        """Returns the handle."""

    @abstractmethod
    def send(self, host: str, method: str, handle: str) -> requests.Response:
        """`method` is GET or DELETE."""

    def is_intact(self, item: Item, response: requests.Response) -> bool:
        return item.name in response.text


class Objects(Items):
    kind = Kind.OBJECT

    def create(self, host: str, name: str) -> str:
        successful(self.apis.s3(host, "PUT", name, self._content(name)))
        return name

    def send(self, host: str, method: str, handle: str) -> requests.Response:
        return self.apis.s3(host, method, handle)

    def is_intact(self, item: Item, response: requests.Response) -> bool:
        return response.content == self._content(item.name)

    @staticmethod
    def _content(name: str) -> bytes:
        numbers = random.Random(name)
        return numbers.randbytes(numbers.choice(OBJECT_SIZES))


class Groups(Items):
    kind = Kind.RESOURCE

    def create(self, host: str, name: str) -> str:
        response = self.apis.identity(host, "POST", "/groups", json={"group": {"name": name}})
        return str(successful(response).json()["group"]["id"])

    def send(self, host: str, method: str, handle: str) -> requests.Response:
        return self.apis.identity(host, method, f"/groups/{handle}")


class Images(Items):
    kind = Kind.RESOURCE

    def create(self, host: str, name: str) -> str:
        return str(successful(self.apis.image(host, "POST", "/images", json={"name": name})).json()["id"])

    def send(self, host: str, method: str, handle: str) -> requests.Response:
        return self.apis.image(host, method, f"/images/{handle}")


class Tokens(Items):
    """They derive from the administrator's token, which saves hashing a password. Revoking one affects no other."""

    kind = Kind.TOKEN

    def create(self, host: str, name: str) -> str:
        identity = {"methods": ["token"], "token": {"id": self.apis.token}}
        scope = {"project": {"name": "admin", "domain": {"id": "default"}}}
        body = {"auth": {"identity": identity, "scope": scope}}
        response = self.apis.identity(host, "POST", "/auth/tokens?nocatalog", json=body)
        return successful(response).headers["X-Subject-Token"]

    def send(self, host: str, method: str, handle: str) -> requests.Response:
        return self.apis.identity(host, method, "/auth/tokens?nocatalog", headers={"X-Subject-Token": handle})

    def is_intact(self, item: Item, response: requests.Response) -> bool:
        return True


class Ledger:
    """The items of one type. All clients share it, so each reads what others have changed through other machines."""

    def __init__(self, items: Items, history: History, hosts: dict[str, str]) -> None:
        self._items = items
        self._history = history
        self._hosts = hosts
        self._numbers = itertools.count()
        self._lock = threading.Lock()
        self._all: list[Item] = []
        self._kept: deque[Item] = deque()
        self._deleted: deque[Item] = deque()

    def step(self, via: str, numbers: random.Random) -> None:
        """The reads do not depend on the changes, because a machine that accepts no change may still serve old data."""
        if recent := [*list(self._kept)[-3:], *list(self._deleted)[-8:]]:
            self._read(via, numbers.choice(recent))

        if (item := self._oldest(self._deleted)) and not self._read(via, item):
            self._deleted.appendleft(item)

        if item := self._oldest(self._kept):
            if self._read(via, item):
                self._delete(via, item)
            else:
                self._kept.appendleft(item)

        self._create(via)

    def audit(self) -> None:
        """Reads every item that was ever created."""
        for item, via in zip(self._all, itertools.cycle(self._hosts)):
            wait_until(f"{item.name} is read via {via}", lambda: self._read(via, item), TIMEOUT, interval=1)  # noqa: B023

    def _oldest(self, queue: deque[Item]) -> Item | None:
        with self._lock:
            return queue.popleft() if len(queue) > BACKLOG else None

    def _create(self, via: str) -> None:
        name = f"{type(self._items).__name__.lower()}-{next(self._numbers)}"
        with self._history.record(self._items.kind, Action.CREATE, name, via) as create:
            item = Item(name, self._items.create(self._hosts[via], name))
            create.outcome = Outcome.OK
        if create.is_ok:
            self._all.append(item)
            self._kept.append(item)

    def _delete(self, via: str, item: Item) -> None:
        with self._history.record(self._items.kind, Action.DELETE, item.name, via) as delete:
            delete.outcome = _outcome(self._items.send(self._hosts[via], "DELETE", item.handle))
        if delete.is_ok:
            self._deleted.append(item)

    def _read(self, via: str, item: Item) -> bool:
        """Returns whether the cloud said if the item exists."""
        with self._history.record(self._items.kind, Action.READ, item.name, via) as read:
            response = self._items.send(self._hosts[via], "GET", item.handle)
            read.outcome = _outcome(response)
            if read.is_ok and not self._items.is_intact(item, response):
                read.outcome = Outcome.CORRUPT
        return read.outcome != Outcome.UNKNOWN


def _outcome(response: requests.Response) -> Outcome:
    if response.status_code == 404:
        return Outcome.ABSENT
    successful(response)
    return Outcome.OK


def start_clients(workers: Workers, apis: Apis, history: History, hosts: dict[str, str], seed: int) -> list[Ledger]:
    """S3 has clients of its own, because it must work while requests that need the database hang."""
    objects = Ledger(Objects(apis), history, hosts)
    groups, images, tokens = (Ledger(items(apis), history, hosts) for items in (Groups, Images, Tokens))

    def client(via: str, ledgers: Sequence[Ledger], numbers: random.Random) -> None:
        for ledger in itertools.cycle(ledgers):
            if not workers.pause(numbers.uniform(0.5, 1.5) * STEP_SECONDS):
                return
            ledger.step(via, numbers)

    for via in hosts:
        workers.start(client, via, [objects], random.Random(f"{seed} s3 {via}"))
        workers.start(client, via, [groups, tokens, images, tokens], random.Random(f"{seed} api {via}"))
    return [objects, groups, images, tokens]
