"""One cloud and one browser for all tests. Each test gets a project and a browser profile of its own."""

import http.server
import json
import os
import shutil
import subprocess
import threading
from pathlib import Path

import pytest
from browser import Dashboard
from cloud import Cloud
from playwright.sync_api import sync_playwright
from remote import remote_cloud  # noqa: F401
from three_machines import three_machines  # noqa: F401

CLIENTS = Path(os.environ["KODIAK_CLIENTS"]) / "bin"


class AcceptEvents(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(204)
        self.end_headers()


@pytest.fixture(scope="session")
def webhook():
    """The URL of a receiver. Saving a notification rule sends it a test event."""
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), AcceptEvents) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


@pytest.fixture(scope="session")
def cloud(tmp_path_factory, webhook):
    """Its servers have no guests, and files above 1 MiB are uploaded in parts."""
    settings = {"dashboard": {"part_size": 1 << 20}, "compute.hypervisor": {"driver": "test"}}
    settings["proxy.encryption"] = {"customer_keys_over_http": True}
    settings["proxy.webhook.tests"] = {"url": webhook}
    cloud = Cloud(tmp_path_factory.mktemp("kodiak") / "data", settings)
    yield cloud
    cloud.down()


@pytest.fixture
def start_cloud(tmp_path_factory):
    """Starts a cloud for one test."""
    started = []

    def start(settings=None):
        started.append(Cloud(tmp_path_factory.mktemp("own") / "data", settings))
        return started[-1]

    yield start
    for cloud in started:
        cloud.down()


@pytest.fixture(scope="session")
def chromium():
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--disable-gpu"])
        yield browser
        browser.close()


@pytest.fixture
def open_browser(chromium):
    """Opens a tab in a new profile. A script error or a violation of the CSP fails the test."""
    opened = []

    def open_one(cloud, **options):
        # Chromium takes a certificate authority only from a database in the home folder.
        options["ignore_https_errors"] = cloud.url.startswith("https:")
        context = chromium.new_context(**{"viewport": {"width": 1280, "height": 860}, **options})
        opened.append(Dashboard(context.new_page(), cloud))
        return opened[-1]

    yield open_one
    for dashboard in opened:
        dashboard.page.context.close()
    assert [error for dashboard in opened for error in dashboard.errors] == []


@pytest.fixture(scope="session")
def command_parser():
    command = [CLIENTS / "python", Path(__file__).with_name("parse_commands.py")]
    environment = {"PATH": os.environ["PATH"]}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment) as parser:
        yield parser


@pytest.fixture
def log_in(cloud, open_browser, command_parser):
    """Logs a user in. The `openstack` client must accept the command of every form that they submit."""
    opened = []

    def log_in_as(user, **options):
        opened.append(open_browser(cloud, **options).log_in(user))
        return opened[-1]

    yield log_in_as
    problems = []
    for command in [command for dashboard in opened for command in dashboard.commands]:
        print(json.dumps(command), file=command_parser.stdin, flush=True)
        problems += json.loads(command_parser.stdout.readline())
    assert problems == []


@pytest.fixture
def user(cloud):
    return cloud.member()


@pytest.fixture
def ui(log_in, user):
    return log_in(user)


@pytest.fixture
def shell(tmp_path):
    """Runs a line of bash with the clients and the given variables, and returns its output."""

    def run(line, stdin="", **variables):
        environment = {"PATH": f"{CLIENTS}:{os.environ['PATH']}", "HOME": str(tmp_path), **variables}
        done = subprocess.run(
            ["bash", "-c", line], env=environment, cwd=tmp_path, input=stdin, text=True, capture_output=True
        )
        assert done.returncode == 0, f"{line}: {done.stderr}"
        return done.stdout

    return run


@pytest.fixture
def s3(user):
    """A client, after the bucket `files` was made with it."""
    client = user.s3()
    client.create_bucket(Bucket="files")
    return client
