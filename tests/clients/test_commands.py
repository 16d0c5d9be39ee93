"""`kodiak doctor`, `enable` and `connect`, and the address flags of `kodiak up`."""

import fcntl
import json
import os
import re
import socket
import subprocess
import tomllib

import pytest
from conftest import KODIAK, down, kodiak, up


def attempt(*arguments, **options):
    return subprocess.run([KODIAK, *map(str, arguments)], text=True, capture_output=True, **options)


@pytest.fixture
def data(tmp_path):
    up(tmp_path / "data", "--devices", 1)
    down(tmp_path / "data")
    yield tmp_path / "data"
    down(tmp_path / "data")


def remove_sections(data, *names):
    config = data / "kodiak.toml"
    config.write_text(re.sub(rf"^\[({'|'.join(names)})[.\]].*\n([^\[\n].*\n|\n)*", "", config.read_text(), flags=re.M))
    return config.read_text()


def test_up_waits_for_a_killed_server_to_release_its_folder(data):
    up(data)
    endpoints = json.loads((data / "endpoints.json").read_text())
    down(data)
    # A killed server's main thread is a zombie while its other threads still hold the lock.
    with subprocess.Popen(["true"]) as zombie, open(data / "kodiak.lock", "w") as lock:
        os.waitid(os.P_PID, zombie.pid, os.WEXITED | os.WNOWAIT)
        (data / "endpoints.json").write_text(json.dumps(endpoints | {"pid": zombie.pid}))
        fcntl.flock(lock, fcntl.LOCK_EX)
        starting = subprocess.Popen(
            [KODIAK, "up", "-d", "--data", data], text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        assert starting.stderr.readline().startswith("Waiting for another process")
    assert starting.communicate()[0].startswith("Kodiak is up")


def test_doctor_exits_with_its_verdict():
    done = attempt("doctor", "--json")
    report = json.loads(done.stdout)
    assert report["checks"]
    assert report["ok"] == all(check["ok"] for check in report["checks"]) == (done.returncode == 0)
    assert all(check["ok"] or (check["problem"] and check["fix"]) for check in report["checks"])
    assert "ovn-central" in attempt("doctor").stdout


def test_a_missing_prerequisite_is_reported_and_the_store_starts(tmp_path):
    def without_tun(*arguments):
        hide = ["unshare", "--map-root-user", "--mount", "sh", "-c", 'mount -t tmpfs none /dev/net && exec "$@"', "sh"]
        return subprocess.run([*hide, *arguments], text=True, capture_output=True)

    if without_tun("true").returncode != 0:
        pytest.skip("cannot hide /dev/net in a user namespace")
    doctor = without_tun(KODIAK, "doctor")
    assert doctor.returncode == 1
    assert re.search(r"MISSING +/dev/net/tun.*\n +Fix: .*/etc/modules-load.d/", doctor.stdout)
    started = without_tun(KODIAK, "up", "-d", "--data", tmp_path / "data", "--listen", "127.0.0.1:0")
    down(tmp_path / "data")
    assert started.returncode == 0
    assert "Servers cannot start on this machine" in started.stdout


def test_enable_appends_sections_once(data):
    config = data / "kodiak.toml"
    before = "# A comment.\n" + remove_sections(data, "network", "compute")
    config.write_text(before)
    kodiak("enable", "compute", "network", "--data", data)
    after = config.read_text()
    assert after.startswith(before)
    assert tomllib.loads(after).keys() - tomllib.loads(before).keys() == {"compute", "network"}
    assert config.stat().st_mode & 0o777 == 0o600
    assert "already enabled" in kodiak("enable", "compute", "--data", data)
    assert config.read_text() == after


@pytest.mark.parametrize(("removed", "service", "message"), [
    ("compute", "nova", "invalid value"),
    ("compute|image", "compute", "requires [image]"),
    ("identity|image|volume|network|compute|dashboard", "network", "requires [identity]"),
])
def test_enable_changes_nothing_if_the_result_is_invalid(data, removed, service, message):
    before = remove_sections(data, removed)
    done = attempt("enable", service, "--data", data)
    assert done.returncode != 0 and message in done.stderr
    assert (data / "kodiak.toml").read_text() == before


def test_connect_says_that_there_is_no_network_yet(data):
    done = attempt("connect", "203.0.113.10", 22, "--data", data, stdin=subprocess.DEVNULL)
    assert done.returncode == 1 and "not running" in done.stderr


def test_the_metrics_flag_applies_after_the_first_start(data):
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    kodiak("up", "-d", "--data", data, "--metrics", address)
    assert json.loads((data / "endpoints.json").read_text())["metrics"] == f"http://{address}/metrics"
