#!/usr/bin/env python3
"""Compares two builds at what `make up` optimises least: bench/compute/compare.py FOLDER-WITH-THE-PROGRAMS OTHER-KODIAK

The builds take turns. Each figure is the median of the rounds. The loads are token validations, 4 KiB GETs with a key
of the identity service, and the list of 100 servers from the API and in the dashboard.
"""

import argparse
import http.cookiejar
import json
import re
import statistics
import subprocess
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from urllib.parse import urlencode

from cloud import Cloud, running, seconds, wait, with_test_driver

SERVERS = 100
LOAD_SECONDS = 2

Measures = dict[str, Callable[[], float]]


def validations(cloud: Cloud) -> float:
    headers = [f"--header={name}: {cloud.token}" for name in ("X-Auth-Token", "X-Subject-Token")]
    url = cloud.endpoints["identity"]["auth_url"] + "/auth/tokens"
    report = subprocess.check_output(["wrk", "-t1", "-c16", f"-d{LOAD_SECONDS}s", *headers, url], text=True)
    rate = re.search(r"Requests/sec:\s+([\d.]+)", report)
    assert rate and "Non-2xx" not in report, report
    return float(rate[1])


def create_key(cloud: Cloud) -> list[str]:
    """The options of `kodiak-bench load` for a new access key of the administrator."""
    identity = cloud.endpoints["identity"]["auth_url"]
    token = json.load(cloud.send("GET", f"{identity}/auth/tokens", None, {"X-Subject-Token": cloud.token}))["token"]
    body = json.dumps({"tenant_id": cloud.project}).encode()
    url = f"{identity}/users/{token['user']['id']}/credentials/OS-EC2"
    key = json.load(cloud.send("POST", url, body, {"Content-Type": "application/json"}))["credential"]
    return [f"--s3={cloud.endpoints['s3']['url']}", f"--access-key={key['access']}", f"--secret-key={key['secret']}"]


def small_gets(bench: Path, cloud: Cloud, key: list[str]) -> float:
    report = cloud.data / "load.json"
    load = ["--op=get", "--size=4KiB", "--objects=100", "--concurrency=16", "--warmup=0", f"--duration={LOAD_SECONDS}s"]
    subprocess.run([bench, "load", *key, *load, "--json", report], check=True, capture_output=True)
    return float(json.loads(report.read_text())["runs"][0]["operations_per_second"])


def create_servers(cloud: Cloud) -> None:
    unlimited = {"quota_set": dict.fromkeys(["instances", "cores", "ram"], -1)}
    cloud.call("compute", f"PUT /v2.1/os-quota-sets/{cloud.project}", unlimited)
    server = {"name": "bench", "imageRef": cloud.image(1), "flavorRef": "1", "networks": "none"}
    for _ in range(SERVERS):
        cloud.raw("compute", "POST /v2.1/servers", {"server": server})
    wait(lambda: not cloud.call("compute", "GET /v2.1/servers?status=BUILD&limit=1")["servers"], 0.2)


def open_dashboard(cloud: Cloud) -> Callable[[], object]:
    """Logs in, and returns the function that loads the page of the servers."""
    url = cloud.endpoints["dashboard"].rstrip("/")
    browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor(http.cookiejar.CookieJar()))
    form = urlencode({"user": "admin", "password": cloud.endpoints["identity"]["password"]}).encode()
    browser.open(urllib.request.Request(f"{url}/login", form, {"Origin": url})).read()

    def load() -> None:
        assert b"bench" in browser.open(f"{url}/servers").read(), "the page shows no server"

    return load


def milliseconds(work: Callable[[], object]) -> float:
    return 1000 * statistics.median(seconds(work) for _ in range(10))


def prepare(cloud: Cloud, bench: Path) -> Measures:
    key = create_key(cloud)
    create_servers(cloud)
    list_servers = partial(cloud.raw, "compute", "GET /v2.1/servers/detail")
    return {
        "Token validations a second": partial(validations, cloud),
        "4 KiB GETs a second with identity's key": partial(small_gets, bench, cloud, key),
        f"List of {SERVERS} servers, ms": partial(milliseconds, list_servers),
        "Dashboard page of these servers, ms": partial(milliseconds, open_dashboard(cloud)),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path)
    parser.add_argument("before", type=Path)
    parser.add_argument("--rounds", type=int, default=5)
    arguments = parser.parse_args()

    with ExitStack() as stack:
        binaries = [arguments.before, arguments.programs / "kodiak"]
        clouds = [stack.enter_context(running(binary, with_test_driver)) for binary in binaries]
        builds = [prepare(cloud, arguments.programs / "kodiak-bench") for cloud in clouds]

        print("| | Before | After | Ratio |\n| --- | ---: | ---: | ---: |")
        for name in builds[0]:
            for cloud in clouds:
                cloud.reconnect()
            rounds = [[build[name]() for build in builds] for _ in range(arguments.rounds)]
            before, after = map(statistics.median, zip(*rounds, strict=True))
            print(f"| {name} | {before:,.0f} | {after:,.0f} | {after / before:.2f} |")


if __name__ == "__main__":
    main()
