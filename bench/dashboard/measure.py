"""Measures page times with large lists, the size of the first load, and memory during a large upload and ZIP."""

import argparse
import io
import json
import os
import shutil
import statistics
import subprocess
import tarfile
import tempfile
import time
import urllib.request
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from playwright.sync_api import sync_playwright  # type: ignore[import-not-found]

MIB = 1 << 20
FEW = 30
REPEATS = 30
ARCHIVE_ENTRIES = 1000
PAGES = ["/", "/buckets/many", "/buckets/many?q=object-00000", "/images", "/projects"]


class Api:
    """The administrator's client."""

    def __init__(self, endpoints: dict[str, Any]) -> None:
        login, domain = endpoints["identity"], {"id": "default"}
        user = {"name": login["user"], "password": login["password"], "domain": domain}
        auth = {
            "identity": {"methods": ["password"], "password": {"user": user}},
            "scope": {"project": {"name": login["project"], "domain": domain}},
        }
        self.token = ""
        self.token = self.send("POST", login["auth_url"] + "/auth/tokens", {"auth": auth}).headers["X-Subject-Token"]
        self.identity, self.image = login["auth_url"], endpoints["image"]
        self.account = endpoints["s3"]["url"] + "/v1/AUTH_kodiak"

    def send(self, method: str, url: str, body: bytes | dict[str, Any] = b"") -> Any:
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        headers = {"X-Auth-Token": self.token, "Content-Type": "application/json"}
        with urllib.request.urlopen(urllib.request.Request(url, data, headers, method=method)) as response:
            response.read()
            return response

    def add_item(self, number: int) -> None:
        self.send("POST", f"{self.identity}/projects", {"project": {"name": f"project-{number}"}})
        self.send("POST", f"{self.image}/v2/images", {"name": f"image-{number}"})

    def add_objects(self, numbers: range) -> None:
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w") as tar:
            for number in numbers:
                tar.addfile(tarfile.TarInfo(f"object-{number:07}"))
        self.send("PUT", f"{self.account}/many?extract-archive=tar", archive.getvalue())

    def fill(self, items: range, objects: range) -> None:
        batches = [objects[at : at + ARCHIVE_ENTRIES] for at in range(0, len(objects), ARCHIVE_ENTRIES)]
        with ThreadPoolExecutor(16) as pool:
            list(pool.map(self.add_item, items))
            list(pool.map(self.add_objects, batches))
        stored = int(self.send("HEAD", f"{self.account}/many").headers["X-Container-Object-Count"])
        if stored != objects.stop:
            raise SystemExit(f"the bucket has {stored} objects instead of {objects.stop}")


def page_milliseconds(url: str, cookie: str) -> float:
    """The median time of a request on loopback, with the dashboard's API calls."""
    times = []
    for _ in range(REPEATS):
        begun = time.perf_counter()
        with urllib.request.urlopen(urllib.request.Request(url, headers={"Cookie": cookie})) as response:
            response.read()
            if response.url != url:
                raise SystemExit(f"{url} redirected to {response.url}")
        times.append(1000 * (time.perf_counter() - begun))
    return statistics.median(times)


def anonymous_mib(pid: int) -> float:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith("RssAnon")) / 1024


def browser_mib() -> float:
    """All Chromium processes. The benchmark has a PID namespace of its own."""
    pids = subprocess.run(["pgrep", "chromium"], text=True, capture_output=True).stdout.split()
    return sum(anonymous_mib(int(pid)) for pid in pids)


def measure_transfer(page: Any, label: str, server: int) -> None:
    samples = [(anonymous_mib(server), browser_mib())]
    begun = time.perf_counter()
    while page.locator(".upload").count():
        if page.locator(".upload .notice").count():
            raise SystemExit(page.locator(".upload .notice").text_content())
        samples.append((anonymous_mib(server), browser_mib()))
        page.wait_for_timeout(250)
    print(f"{label}: {time.perf_counter() - begun:.1f} s")
    for name, values in zip(("server", "browser"), zip(*samples, strict=True), strict=True):
        first, second = max(values[: len(values) // 2 + 1]), max(values[len(values) // 2 :])
        print(f"  {name}: {values[0]:.0f} MiB before, peaks of {first:.0f} and {second:.0f} MiB in the two halves")


def measure(page: Any, endpoints: dict[str, Any], folder: Path, arguments: argparse.Namespace) -> None:
    url, api, requests = endpoints["dashboard"], Api(endpoints), list[Any]()
    page.on("requestfinished", lambda request: requests.append(request))
    page.goto(url + "/login")
    page.fill("#user", endpoints["identity"]["user"])
    page.fill("#password", endpoints["identity"]["password"])
    with page.expect_navigation(wait_until="networkidle"):
        page.keyboard.press("Enter")
    sizes = {request.url: request.sizes()["responseBodySize"] for request in reversed(requests)}
    print(f"first load, login and overview: {sum(sizes.values()) / 1024:.1f} KiB in {len(sizes)} requests")

    api.send("PUT", f"{api.account}/upload")
    file = folder / "large.bin"
    with file.open("wb") as data:
        for _ in range(arguments.upload_mib):
            data.write(os.urandom(MIB))
    page.goto(url + "/buckets/upload")
    page.locator("#files").set_input_files(file)
    measure_transfer(page, f"upload of {arguments.upload_mib} MiB", endpoints["pid"])
    if int(api.send("HEAD", f"{api.account}/upload/large.bin").headers["Content-Length"]) != file.stat().st_size:
        raise SystemExit("the uploaded object has the wrong size")
    file.unlink()
    page.get_by_label("Select large.bin").check()
    with page.expect_download() as download:
        page.get_by_role("button", name="Download ZIP").click()
    measure_transfer(page, "its download as a ZIP", endpoints["pid"])
    with zipfile.ZipFile(download.value.path()) as archive:
        if archive.testzip() or archive.getinfo(file.name).file_size != arguments.upload_mib * MIB:
            raise SystemExit("the archive is damaged")
    download.value.delete()

    cookie = "; ".join(f"{it['name']}={it['value']}" for it in page.context.cookies())
    page.close()
    api.send("PUT", f"{api.account}/many")
    api.fill(range(FEW), range(FEW))
    few = [page_milliseconds(url + path, cookie) for path in PAGES]
    api.fill(range(FEW, arguments.items), range(FEW, arguments.objects))
    print(f"median ms with {FEW} of each, and with {arguments.items} items and {arguments.objects} objects:")
    for path, before in zip(PAGES, few, strict=True):
        print(f"  {path:32}{before:7.1f}{page_milliseconds(url + path, cookie):7.1f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path)
    parser.add_argument("--items", type=int, default=10_000, help="images, and as many projects")
    parser.add_argument("--objects", type=int, default=1_000_000)
    parser.add_argument("--upload-mib", type=int, default=5120)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as name, sync_playwright() as playwright:
        kodiak, data = arguments.programs / "kodiak", Path(name, "data")
        subprocess.run([kodiak, "up", "-d", "--data", data], check=True, capture_output=True)
        try:
            page = playwright.chromium.launch(executable_path=shutil.which("chromium")).new_context().new_page()
            measure(page, json.loads((data / "endpoints.json").read_text()), Path(name), arguments)
        finally:
            subprocess.run([kodiak, "down", "--data", data], check=True, capture_output=True)


if __name__ == "__main__":
    main()
