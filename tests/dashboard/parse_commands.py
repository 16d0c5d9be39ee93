"""Checks shell commands with the `openstack` client's own argument parsers, without running them.

Each line of input is a command as a JSON string. Each line of output is a JSON list of its problems.
"""

import contextlib
import io
import json
import subprocess
import sys

sys.argv[0] = "openstack"
import openstackclient.shell  # noqa: E402

# Shell functions that print their arguments instead of running the clients.
RECORDERS = r"openstack() { printf '%s\0' \"$@\"; printf '\1'; }; aws() { :; }; swift() { :; }; ".replace('\\"', '"')
RECORDERS += "kodiak() { :; }; "


def problems(shell, command):
    output = subprocess.run(["bash", "-c", RECORDERS + command], text=True, capture_output=True, check=True).stdout
    for call in output.split("\1")[:-1]:
        words = call.split("\0")[:-1]
        with contextlib.redirect_stderr(io.StringIO()) as complaint:
            try:
                factory, name, arguments = shell.command_manager.find_command(words[2 * words[0].startswith("--") :])
                factory(shell, None).get_parser(name).parse_args(arguments)
            except (SystemExit, ValueError) as error:
                yield f"{command}: {error} {complaint.getvalue().splitlines()[-1:]}"


def main():
    shell = openstackclient.shell.OpenStackShell()
    # This fails for lack of a cloud, after it has loaded the commands.
    with contextlib.redirect_stderr(io.StringIO()):
        shell.run(["user", "list"])
    for line in sys.stdin:
        print(json.dumps(list(problems(shell, json.loads(line)))), flush=True)


if __name__ == "__main__":
    main()
