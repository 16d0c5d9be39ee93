"""Runs the `console` blocks of a guide, and compares what the commands print with what the guide shows."""

import os
import re
import sys
import textwrap
from dataclasses import dataclass
from pathlib import Path

from .command import run
from .node import Node

DOCS = Path(__file__).parents[2] / "docs"

#: Text that differs from run to run, and what stands for it in a comparison.
VARYING = {
    r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d(:\d\d(\.\d+)?)?Z?": "TIME",
    r"(?<=127\.0\.0\.1:)\d+": "PORT",
    r"(?<=AWS_SECRET_ACCESS_KEY=)\S+": "SECRET",
    r"\bKDLK[0-9A-F]+": "KEY",
}


@dataclass
class Step:
    """A command after `$ `, and the lines below it."""

    command: str
    shown: str


def steps(page: str, heading: str) -> list[Step]:
    """The commands between a heading and the next one, of any level."""
    blocks = []
    current = None
    for match in re.finditer(r"(?ms)^#+ ([^\n]+)|^ *```(\w+)\n(.*?)^ *```", (DOCS / page).read_text()):
        current = match[1] or current
        if current == heading and match[2] == "console":
            blocks.append(textwrap.dedent(match[3]))

    # A command goes on in the next line after a backslash.
    found = re.findall(r"(?m)^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", "".join(blocks))
    assert found, f"{page} has no console block under {heading!r}"
    return [Step(command, shown) for command, shown in found]


def is_shown(printed: str, shown: str) -> bool:
    """Whether a guide's text describes the output. A line `...` in it stands for any number of lines."""

    def lines(text: str) -> list[str]:
        for pattern, name in VARYING.items():
            text = re.sub(pattern, name, text)
        return [" ".join(line.split()) + "\n" for line in text.splitlines() if line.strip()]

    pattern = "".join(r"(.*\n)*" if line == "...\n" else re.escape(line) for line in lines(shown))
    return re.fullmatch(pattern, "".join(lines(printed))) is not None


class Reader:
    """A user with a shell, who has pasted the settings that `kodiak up --all` prints for one node."""

    def __init__(self, page: str, node: Node) -> None:
        self.page = page
        self.node = node
        #: The guide's example values, and the real ones that take their place in its commands and their output.
        self.values: dict[str, str] = {}

        self.folder = node.folder.parent / "home"
        (self.folder / "bin").mkdir(parents=True)
        (self.folder / "bin/kodiak").symlink_to(Path(os.environ["KODIAK"]).resolve())

    def follow(self, heading: str) -> str:
        """Runs the steps under a heading, and returns their output."""
        return "".join(self.take(step) for step in steps(self.page, heading))

    def take(self, step: Step) -> str:
        """Runs one step, and returns its output. Only a step that shows output may fail."""
        script = f'exec 2>&1 </dev/null; cd "$HOME"\n{self._real(step.command)}'
        done = run("bash", "-c", script, check=not step.shown, **self._environment())

        shown = self._real(step.shown)
        problem = f"{self.page}: `{step.command}` printed:\n{done.stdout}\nThe guide shows:\n{shown}"
        assert is_shown(done.stdout, shown), problem
        return done.stdout

    def _real(self, text: str) -> str:
        for example, value in self.values.items():
            text = text.replace(example, value)
        return text

    def _environment(self) -> dict[str, str]:
        shell = {
            "HOME": str(self.folder),
            "PATH": f"{self.folder / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "KODIAK_DATA": str(self.node.folder),
            "AWS_EC2_METADATA_DISABLED": "true",
            "no_proxy": "*",
        }
        if not (self.node.folder / "endpoints.json").exists():
            return shell

        s3 = self.node.endpoints()["s3"]
        swift = self.node.endpoints()["swift"]
        return shell | {
            "AWS_ENDPOINT_URL": s3["url"],
            "AWS_DEFAULT_REGION": s3["region"],
            "AWS_ACCESS_KEY_ID": s3["access_key"],
            "AWS_SECRET_ACCESS_KEY": s3["secret_key"],
            "ST_AUTH": swift["auth_url"],
            "ST_USER": swift["user"],
            "ST_KEY": swift["key"],
        }
