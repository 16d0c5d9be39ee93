"""Another computer: it has a home folder and the binary, but no node."""

import json
import os
import subprocess
import tomllib
from pathlib import Path
from typing import Any

from .command import run
from .node import Node


class Laptop:
    """Runs commands with only its own profiles. Get one from the fixture `new_laptop`."""

    def __init__(self, home: Path) -> None:
        self.home = home
        home.mkdir()
        #: The command that Kodiak runs under, such as `ip netns exec NAME`.
        self.wrapper: tuple[str, ...] = ()
        self.environment = {
            "HOME": str(home),
            "XDG_CONFIG_HOME": str(home / ".config"),
            "XDG_DATA_HOME": str(home / ".local/share"),
            "no_proxy": "*",
        }

    def cli(self, *arguments: object, check: bool = True, **environment: str) -> subprocess.CompletedProcess[str]:
        return run(*self.wrapper, os.environ["KODIAK"], *arguments, check=check, **self.environment | environment)

    def start(self, *arguments: object) -> subprocess.Popen[str]:
        """Starts a command. The caller reads its output, and ends it."""
        words = [*self.wrapper, os.environ["KODIAK"], *map(str, arguments)]
        variables = {"PATH": os.environ["PATH"]} | self.environment
        return subprocess.Popen(words, env=variables, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)

    def json(self, *arguments: object, **environment: str) -> Any:
        """The output of a command with `--json`, whatever its exit code is."""
        done = self.cli(*arguments, "--json", check=False, **environment)
        assert done.stdout, f"{arguments}: {done.stderr}"
        return json.loads(done.stdout)

    def refusal(self, *arguments: object, **environment: str) -> str:
        """The error of a command that must fail."""
        done = self.cli(*arguments, check=False, **environment)
        assert done.returncode == 1, f"{arguments} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
        return done.stderr

    def log_in(self, node: Node, name: str, *options: object, profile: str = "default") -> "Laptop":
        """Gets a token from `node`, with the options of `kodiak admin token`, and uses it."""
        token = json.loads(node.cli("admin", "token", name, *options, "--json").stdout)["token"]
        self.cli("login", token, "--profile", profile)
        return self

    def profile_file(self, name: str = "default") -> Path:
        return self.home / f".config/kodiak/profiles/{name}.toml"

    def s3_keys(self) -> dict[str, str]:
        """The default profile's key, as the arguments of `Node.s3`."""
        profile = tomllib.loads(self.profile_file().read_text())
        return {"aws_access_key_id": profile["access_key"], "aws_secret_access_key": profile["secret_key"]}
