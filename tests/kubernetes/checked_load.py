"""A light S3 load that remembers every acknowledged write and every failed request."""

import itertools
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from botocore.exceptions import BotoCoreError, ClientError
from release import wait

#: Inline under every policy, inline only with replicas, and stored in blocks.
SIZES = (100, 20_000, 270_000)
PAUSE = 1


def content(number):
    return random.Random(number).randbytes(SIZES[number % len(SIZES)])


class CheckedLoad:
    def __init__(self, release, bucket="load"):
        self._release = release
        self._bucket = bucket
        self._numbers = itertools.count()
        self._acknowledged = []

    @contextmanager
    def running(self):
        """Yields the list of failed requests. Afterwards it checks all writes, also those of earlier runs."""
        client = self._release.client()
        wait("the Service responds", client.list_buckets, retry_on=BotoCoreError)
        failures = []
        stop = threading.Event()
        with ThreadPoolExecutor() as pool:
            workers = [
                pool.submit(self._run, self._release.client(), stop, failures, reconnects)
                for reconnects in (False, True)
            ]
            try:
                self._wait_for_writes(workers)
                yield failures
                self._wait_for_writes(workers)
            finally:
                stop.set()

        requests = sum(worker.result() for worker in workers)
        print(f"{len(failures)} of {requests} requests failed", *failures[:5], sep="\n")
        self.verify()

    def verify(self):
        client = self._release.client()
        pages = client.get_paginator("list_objects_v2").paginate(Bucket=self._bucket)
        assert set(self._acknowledged) <= set(map(int, pages.search("Contents[].Key")))
        for number in self._acknowledged:
            self._read(client, number)
        print(f"verified {len(self._acknowledged)} writes")

    def _wait_for_writes(self, workers):
        target = len(self._acknowledged) + 2 * len(SIZES)
        wait("writes succeed", lambda: len(self._acknowledged) >= target or any(it.done() for it in workers))

    def _run(self, client, stop, failures, reconnects):
        draw = random.Random(reconnects)
        requests = 0
        while not stop.wait(PAUSE):
            number = next(self._numbers)
            try:
                requests += 1
                client.put_object(Bucket=self._bucket, Key=str(number), Body=content(number))
                self._acknowledged.append(number)
                requests += 1
                self._read(client, draw.choice(self._acknowledged))
            except (BotoCoreError, ClientError) as error:
                # No outage excuses a 404 or a 403.
                if isinstance(error, ClientError) and error.response["ResponseMetadata"]["HTTPStatusCode"] < 500:
                    raise
                failures.append(f"{time.strftime('%X')} {type(error).__name__}: {error}")
            if reconnects:
                client.close()
        return requests

    def _read(self, client, number):
        body = client.get_object(Bucket=self._bucket, Key=str(number))["Body"].read()
        assert body == content(number), f"object {number} has other content"
