"""Running programs. The caller's `KODIAK_*` variables do not reach them, so they cannot change a test."""

import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from .wait import TIMEOUT

# The parent-death signal follows the thread that started a process. This thread lives as long as the test process.
_launcher = ThreadPoolExecutor(max_workers=1, thread_name_prefix="launcher")


def run(*command: object, check: bool = True, **environment: str) -> subprocess.CompletedProcess[str]:
    """Runs a command to its end. With `check`, a non-zero exit status fails the test with the command's output."""
    words = [str(word) for word in command]
    variables = _inherited_environment() | environment
    done = subprocess.run(words, env=variables, capture_output=True, text=True, timeout=TIMEOUT)

    if check and done.returncode != 0:
        raise AssertionError(f"{words} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done


def kodiak(*arguments: object, check: bool = True, **environment: str) -> subprocess.CompletedProcess[str]:
    """Runs the binary under test, which the variable KODIAK names."""
    return run(os.environ["KODIAK"], *arguments, check=check, **environment)


def psql(url: str, statement: str) -> str:
    """Runs an SQL statement, and returns its rows without headings."""
    options = ["--no-psqlrc", "--quiet", "--tuples-only", "--no-align"]
    return run("psql", *options, "--command", statement, url).stdout.strip()


def spawn(*command: object, log: Path, environment: dict[str, str]) -> subprocess.Popen[bytes]:
    """Starts a server whose output is appended to `log`. The kernel kills it if the test process ends first."""
    # Through `env`, a variable such as LD_PRELOAD affects the server but not `setpriv`.
    variables = [f"{name}={value}" for name, value in environment.items()]
    words = ["setpriv", "--pdeathsig", "KILL", "env", *variables, *map(str, command)]

    with log.open("ab") as output:

        def start() -> subprocess.Popen[bytes]:
            return subprocess.Popen(words, env=_inherited_environment(), stdout=output, stderr=output)

        return _launcher.submit(start).result()


def _inherited_environment() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if not name.startswith("KODIAK_")}
