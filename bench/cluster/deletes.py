"""What deleted keys cost a listing, and what deleting the versions of one key costs. `run --deletes` calls this."""

import statistics
import time
import urllib.parse
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from xml.etree import ElementTree

from probes import Usage
from signed import S3Endpoint

#: The most entries of a listing's page, and of a DeleteObjects request.
PAGE = 1000
#: The highest ratio of times that meets a target.
TARGET = 2.0
VERSIONING = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
#: Sorts after the keys of kodiak-bench.
LIVE_KEY = "zzz"


@dataclass(frozen=True)
class Cost:
    seconds: float
    cpu_seconds: float


def report(name: str, costs: list[Cost], baselines: list[Cost] | None = None) -> bool:
    """Prints the medians, and returns whether the target is met."""
    seconds = statistics.median(cost.seconds for cost in costs)
    line = f"{name:52}{seconds:9.3f} s{statistics.median(cost.cpu_seconds for cost in costs):8.2f} CPU s"
    if baselines is None:
        print(line, flush=True)
        return True
    ratio = seconds / statistics.median(cost.seconds for cost in baselines)
    print(f"{line}   time ratio {ratio:.2f}, target {TARGET:.0f}: {'met' if ratio <= TARGET else 'MISSED'}", flush=True)
    return ratio <= TARGET


@dataclass(frozen=True)
class Deletes:
    s3: S3Endpoint
    pids: list[int]
    rounds: int

    def cost(self, action: Callable[[], object]) -> Cost:
        usage = Usage(self.pids)
        start = time.perf_counter()
        action()
        return Cost(time.perf_counter() - start, usage.cpu_seconds())

    def page(self, bucket: str, limit: int, after: str = "") -> list[str]:
        query = f"list-type=2&max-keys={limit}&start-after={urllib.parse.quote(after, safe='')}"
        # An XML parser would take longer than the server, and so inflate the baseline.
        _, *entries = self.s3.request("GET", f"/{bucket}?{query}").body.decode().split("<Key>")
        return [entry.partition("<")[0] for entry in entries]

    def all_keys(self, bucket: str) -> list[str]:
        keys: list[str] = []
        while page := self.page(bucket, PAGE, keys[-1] if keys else ""):
            keys += page
        return keys

    def delete(self, bucket: str, entries: list[str]) -> None:
        for start in range(0, len(entries), PAGE):
            objects = "".join(f"<Object>{entry}</Object>" for entry in entries[start:start + PAGE])
            request = f"<Delete><Quiet>true</Quiet>{objects}</Delete>".encode()
            response = self.s3.request("POST", f"/{bucket}?delete=", request).body
            if len(ElementTree.fromstring(response)):
                raise SystemExit(f"DeleteObjects failed in {bucket}: {response[:300]!r}")

    def find_live_key(self, bucket: str, limit: int) -> None:
        if (keys := self.page(bucket, limit)) != [LIVE_KEY]:
            raise SystemExit(f"{bucket} lists {keys[:3]} instead of only {LIVE_KEY}")

    def tombstones(self, bucket: str) -> bool:
        """Lists a filled bucket, deletes its keys, and lists the one key behind them."""
        keys = self.all_keys(bucket)
        baselines = [self.cost(partial(self.all_keys, bucket)) for _ in range(self.rounds)]
        report(f"list {len(keys):,} live keys, max-keys={PAGE}", baselines)

        self.s3.request("PUT", f"/{bucket}/{LIVE_KEY}", b"data")
        self.delete(bucket, [f"<Key>{key}</Key>" for key in keys])
        is_met = True
        for limit in 1, 2, 100, PAGE:
            costs = [self.cost(partial(self.find_live_key, bucket, limit)) for _ in range(self.rounds)]
            is_met &= report(f"first key behind {len(keys):,} tombstones, max-keys={limit}", costs, baselines)
        return is_met

    def put_all(self, bucket: str, keys: list[str]) -> None:
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(lambda key: self.s3.request("PUT", f"/{bucket}/{key}", b"data"), keys))

    def delete_keys(self) -> Cost:
        keys = [f"{number:04}" for number in range(PAGE)]
        self.put_all("keys", keys)
        return self.cost(partial(self.delete, "keys", [f"<Key>{key}</Key>" for key in keys]))

    def delete_versions(self, *, oldest_first: bool) -> Cost:
        self.put_all("versions", ["key"] * PAGE)
        listing = ElementTree.fromstring(self.s3.request("GET", "/versions?versions=").body)
        entries = [f"<Key>key</Key><VersionId>{found.text}</VersionId>" for found in listing.findall("*/{*}VersionId")]
        return self.cost(partial(self.delete, "versions", entries[::-1] if oldest_first else entries))

    def versions(self) -> bool:
        """Compares single DeleteObjects requests, which take turns."""
        self.s3.request("PUT", "/keys")
        self.s3.request("PUT", "/versions")
        self.s3.request("PUT", "/versions?versioning=", VERSIONING)
        keys: list[Cost] = []
        newest: list[Cost] = []
        oldest: list[Cost] = []
        for _ in range(self.rounds):
            keys.append(self.delete_keys())
            newest.append(self.delete_versions(oldest_first=False))
            oldest.append(self.delete_versions(oldest_first=True))
        # These fail if anything is left.
        self.s3.request("DELETE", "/keys")
        self.s3.request("DELETE", "/versions")

        report(f"delete {PAGE:,} keys", keys)
        name = f"delete {PAGE:,} versions of one key"
        return all([report(f"{name}, newest first", newest, keys), report(f"{name}, oldest first", oldest, keys)])
