"""A cloud on another computer: it has a network namespace of its own, and serves HTTPS."""

import itertools
import subprocess

import pytest
from cloud import Cloud

NUMBERS = itertools.count(1)


class RemoteCloud(Cloud):
    def __init__(self, data, settings, enter, address):
        self.enter, self.address, self.ca = enter, address, data / "tls/ca.crt"
        self.options = ("--listen", "0.0.0.0:8080", "--name", address, "--tls")
        super().__init__(data, settings)


@pytest.fixture
def remote_cloud(tmp_path_factory, monkeypatch):
    """Starts one cloud. The test's Python clients trust its certificate authority."""
    number, data, started = next(NUMBERS), tmp_path_factory.mktemp("remote") / "data", []
    hold = ["unshare", "--net", "sh", "-c", "echo ready; exec cat"]
    with subprocess.Popen(hold, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline() == b"ready\n"
        enter = ["nsenter", "--target", str(holder.pid), "--net"]
        for where, words in [
            ([], f"link add remote{number} type veth peer name eth0 netns {holder.pid}"),
            # Chromium aborts requests when an address appears, as IPv6's would a moment later.
            ([], f"link set remote{number} addrgenmode none"),
            ([], f"link set remote{number} up"),
            ([], f"address add 10.93.{number}.1/24 dev remote{number}"),
            (enter, f"address add 10.93.{number}.2/24 dev eth0"),
            (enter, "link set eth0 up"),
            (enter, "link set lo up"),
        ]:
            subprocess.run([*where, "ip", *words.split()], check=True)

        def start(settings=None):
            for name in ("REQUESTS_CA_BUNDLE", "AWS_CA_BUNDLE"):
                monkeypatch.setenv(name, str(data / "tls/ca.crt"))
            started.append(RemoteCloud(data, settings, enter, f"10.93.{number}.2"))
            return started[0]

        yield start
        for cloud in started:
            cloud.down()
