"""Adds the commands and OpenAPI routes of the release binary named by KODIAK to the lists: capture.py RELEASE"""

import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from test_interface import HERE, SERVICES, command_line, routes, running, without_parameter_names


def append(name, lines, release):
    file = HERE / name
    text = file.read_text() if file.exists() else ""
    known = set(map(without_parameter_names, text.splitlines()))
    if new := [line for line in lines if without_parameter_names(line) not in known]:
        file.write_text("\n".join([text, f"# Added by commit {release}.", *new, ""]).lstrip())


def main(release):
    append("commands.txt", command_line(), release)
    with TemporaryDirectory() as data, running(Path(data)) as endpoints:
        for service in SERVICES:
            append(f"routes-{service}.txt", routes(endpoints, service), release)


if __name__ == "__main__":
    main(*sys.argv[1:])
