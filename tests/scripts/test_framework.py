"""tests/framework ends the processes that it starts, explains failures, and runs the example in its README."""

import os
import re
import signal
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from framework import FREE_PORT, ReservedPort, Sandbox, run, wait_until

ROOT = Path(__file__).resolve().parents[2]
STORE_ONLY = ("--services", "none", "--devices", 1)


def is_alive(pid):
    """A zombie has ended, although its parent has not collected it yet."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


def run_pytest(folder, source):
    """Runs `source` as a test file with the project's settings. TMPDIR keeps its sandboxes inside `folder`."""
    file = folder / "test_inner.py"
    file.write_text(source)

    options = ["-q", "-p", "no:cacheprovider", "-c", ROOT / "pytest.ini", "--confcutdir", folder]
    return run(sys.executable, "-m", "pytest", *options, file, check=False, TMPDIR=str(folder))


def test_a_wait_returns_the_first_accepted_value():
    assert wait_until("it is 3", iter(range(9)).__next__, accept=lambda number: number == 3, interval=0) == 3


def test_a_timeout_shows_the_last_value():
    with pytest.raises(AssertionError, match=r"waiting until it is empty; last value: \['left'\]"):
        wait_until("it is empty", lambda: ["left"], timeout=0, accept=lambda items: not items)


def test_a_timeout_shows_the_last_error():
    with pytest.raises(AssertionError, match=r"last error: KeyError\('missing'\)"):
        wait_until("the key exists", lambda: {}["missing"], timeout=0.1, retry_on=KeyError)


def test_an_unexpected_error_ends_the_wait():
    with pytest.raises(KeyError):
        wait_until("the key exists", lambda: {}["missing"], retry_on=OSError)


def test_a_failed_command_shows_its_status_and_output():
    with pytest.raises(AssertionError, match="exited with 3:\nOUT\nERR"):
        run("sh", "-c", "echo OUT; echo ERR >&2; exit 3")


def test_a_node_keeps_a_reserved_port_across_restarts(new_node):
    with ReservedPort() as port:
        node = new_node().up(*STORE_ONLY)
        node.configure("proxy", listen=port.address).restart()
        assert node.endpoints()["s3"]["url"] == f"http://{port.address}"

        node.down()
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", port.number))

        assert node.restart().endpoints()["s3"]["url"] == f"http://{port.address}"


def test_a_node_outlives_the_thread_that_started_it(new_node):
    with ThreadPoolExecutor(1) as pool:
        node = pool.submit(new_node().up, *STORE_ONLY).result()

    assert node.s3().list_buckets()["Buckets"] == []


def test_a_sandbox_ends_paused_and_detached_nodes():
    with Sandbox() as sandbox:
        paused = sandbox.new_node("paused").up(*STORE_ONLY)
        paused.process.send_signal(signal.SIGSTOP)
        detached = sandbox.new_node("detached")
        detached.cli("up", "-d", "--listen", FREE_PORT, *STORE_ONLY)

        pids = [node.endpoints()["pid"] for node in (paused, detached)]
        assert all(map(is_alive, pids))

    wait_until("both nodes have ended", lambda: not any(map(is_alive, pids)))
    assert not sandbox.folder.exists()


def test_a_node_ends_when_pytest_is_killed(root):
    source = f"""
import os, pathlib, signal

def test_killed(new_node):
    node = new_node().up(*{STORE_ONLY})
    pathlib.Path({str(root / "pid")!r}).write_text(str(node.process.pid))
    os.kill(os.getpid(), signal.SIGKILL)
"""
    assert run_pytest(root, source).returncode == -signal.SIGKILL

    pid = int((root / "pid").read_text())
    try:
        wait_until("the node has ended", lambda: not is_alive(pid))
    except AssertionError:
        os.kill(pid, signal.SIGKILL)
        raise


def test_a_failure_shows_the_log_of_the_node(root):
    source = """
def test_failing(new_node):
    node = new_node("broken")
    node.spawn("no-such-" + "command")
    assert node.process.wait() == 0
"""
    done = run_pytest(root, source)

    assert done.returncode == pytest.ExitCode.TESTS_FAILED, done.stdout + done.stderr
    assert re.search(r"- log of broken -.*no-such-command", done.stdout, re.DOTALL), done.stdout


def test_the_example_in_the_readme_passes(root):
    [example] = re.findall(r"```python\n(.*?)```", (ROOT / "tests/framework/README.md").read_text(), re.DOTALL)

    done = run_pytest(root, example)

    assert done.returncode == 0 and "2 passed" in done.stdout, done.stdout + done.stderr
