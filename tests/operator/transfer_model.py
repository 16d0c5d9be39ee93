"""A client that checks every response against a model of its bucket, while servers are killed."""

import hashlib
import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import requests
from botocore.exceptions import BotoCoreError, ClientError
from nodes import TIMEOUT, wait_until
from sites import LOCKED, B
from stores import swift

SEED = int(os.environ.get("KODIAK_SEED", 1))
KILLS = int(os.environ.get("KODIAK_CRASHES", 10))


def retry(call):
    """Repeats a call through 503s and broken connections. Returns its result and the number of attempts."""
    deadline, attempts = time.monotonic() + TIMEOUT, 0
    while True:
        attempts += 1
        try:
            return call(), attempts
        except (ClientError, BotoCoreError, requests.RequestException) as error:
            status = error.response.status_code if isinstance(error, requests.HTTPError) else 503
            status = error.response["ResponseMetadata"]["HTTPStatusCode"] if isinstance(error, ClientError) else status
            if status != 503 or time.monotonic() > deadline:
                raise
        time.sleep(0.1)


def matches(found, wanted):
    """Whether a version has every field that the model knows."""
    return found is wanted if None in (found, wanted) else found | wanted == found


class Client:
    """`model` has the form of `Store.contents`."""

    def __init__(self, sites, model, versioned):
        self.sites, self.model, self.versioned = sites, model, versioned
        self.keys = [*model, *(f"new/{number}" for number in range(20))]
        self.random, self.steps = random.Random(SEED), 0
        self.swifts = [swift(site.node) for site in sites]
        #: The versions of each key that were deleted by their ids.
        self.erased = {}

    def site(self):
        return self.sites[int(time.monotonic() * 100) % len(self.sites)]

    def current(self, key):
        return next(iter(self.model.get(key, [])), None)

    def listed(self, key):
        return retry(lambda: self.site().versions(prefix=key))[0].get(key, [])

    def add(self, key, version, call):
        """An attempt without a response may have added a version too."""
        attempts, older = retry(call)[1], self.model.get(key, [])
        if not self.versioned:
            self.model[key] = [version] if version else []
            return
        copies = len(self.listed(key)) - len(older) if attempts > 1 else 1
        assert 1 <= copies <= attempts, key
        self.model[key] = [version] * copies + older

    def put(self, key):
        body = self.random.randbytes(self.random.choice([20, 5000, 300_000]))
        options = {"Metadata": {"step": str(self.steps)}} | (LOCKED if self.versioned and self.steps % 5 == 0 else {})
        version = {"md5": hashlib.md5(body).hexdigest(), "tags": {}} | options
        self.add(key, version, lambda: self.site().put(key, body, **options))

    def put_through_swift(self, key):
        body, api, path = self.random.randbytes(100), self.random.choice(self.swifts), requests.utils.quote(key)
        version = {"md5": hashlib.md5(body).hexdigest(), "tags": {}}
        self.add(key, version, lambda: api.send("PUT", f"/data/{path}", data=body).raise_for_status())

    def delete(self, key):
        self.add(key, None, lambda: self.site().s3.delete_object(**B, Key=key))

    def tag(self, key):
        if self.current(key):
            tags = {"TagSet": [{"Key": "step", "Value": str(self.steps)}]}
            retry(lambda: self.site().s3.put_object_tagging(**B, Key=key, Tagging=tags))
            self.model[key][0] = self.current(key) | {"tags": {"step": str(self.steps)}}

    def erase(self, key):
        listed, versions = self.listed(key), self.model.get(key, [])
        assert [is_marker for _, is_marker in listed] == [it is None for it in versions], key
        if not versions or not self.versioned:
            return
        at = self.random.randrange(len(versions))
        is_locked = any(name.startswith("ObjectLock") for name in versions[at] or {})
        try:
            retry(lambda: self.site().s3.delete_object(**B, Key=key, VersionId=listed[at][0]))
        except ClientError as error:
            assert is_locked and error.response["Error"]["Code"] == "AccessDenied", key
        else:
            assert not is_locked, key
            self.erased.setdefault(key, []).append(versions.pop(at))

    def get(self, key):
        try:
            found = retry(lambda: self.site().describe(key))[0]
        except ClientError as error:
            assert error.response["Error"]["Code"] == "NoSuchKey", key
            found = None
        assert matches(found, self.current(key)), (key, found, self.current(key))

    def list(self, key):
        prefix, delimiter = key[: self.random.randrange(7)], self.random.choice("/-")
        rests = [it.removeprefix(prefix) for it in self.model if it.startswith(prefix) and self.current(it)]
        wanted = sorted({prefix + "".join(rest.partition(delimiter)[:2]) for rest in rests})
        found = retry(lambda: self.site().names(Prefix=prefix, Delimiter=delimiter, MaxKeys=17))[0]
        assert found == wanted, (prefix, delimiter, set(found) ^ set(wanted))

    def work(self, stop):
        steps = [self.put, self.put, self.put_through_swift, self.delete, self.tag, self.erase, self.list]
        hot = self.random.sample(self.keys, 10)
        while not stop.is_set():
            key = self.random.choice(self.random.choice([hot, self.keys]))
            self.random.choice(steps + [self.get] * 3)(key)
            self.steps += 1

    def run_with_kills(self, victims, progress, then=lambda: None):
        """Kills each victim in turn, in a random order, whenever the client and `progress()` have advanced."""
        draw, stop = random.Random(SEED), threading.Event()
        with ThreadPoolExecutor() as pool:
            work = pool.submit(self.work, stop)
            try:
                for victim in draw.sample((victims * KILLS)[:KILLS], KILLS):
                    goal, mark = self.steps + draw.randrange(10, 60), retry(progress)[0]

                    def has_advanced(goal=goal, mark=mark):
                        return work.result() if work.done() else self.steps > goal and retry(progress)[0] != mark

                    wait_until("there is progress", has_advanced)
                    time.sleep(draw.random() / 5)
                    print(f"seed {SEED}, {time.strftime('%X')}: killing {victim.url} at step {self.steps}")
                    victim.kill()
                    time.sleep(draw.random())
                    victim.start()
                then()
            finally:
                stop.set()
            work.result()
        print(f"seed {SEED}: {self.steps} steps, {KILLS} kills")

    def assert_equals(self, contents):
        assert set(contents) == {key for key, versions in self.model.items() if versions}
        for key, found in contents.items():
            wanted = self.model[key]
            assert len(found) == len(wanted) and all(map(matches, found, wanted)), (key, found, wanted)
