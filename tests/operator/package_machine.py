"""A disposable view of this machine, in which a package can be installed and its systemd units run."""

import os
import shlex
import socket
import subprocess
from pathlib import Path

from nodes import TIMEOUT, Node, wait_until

PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
DATA = "/var/lib/kodiak"

# Changes to /etc, /usr and /var go to memory. The checkout is hidden. /dev/net/tun has the mode that udev gives it.
SETUP = """
layers=$1 checkout=$2
mount -t tmpfs tmpfs "$layers"
for name in etc usr var; do
    mkdir "$layers/$name" "$layers/$name.work"
    mount -t overlay overlay -o "lowerdir=/$name,upperdir=$layers/$name,workdir=$layers/$name.work" "/$name"
done
for folder in /run /dev/net /var/lib/kodiak "$checkout"; do
    [ ! -d "$folder" ] || mount -t tmpfs -o mode=755 tmpfs "$folder"
done
mknod -m 666 /dev/net/tun c 10 200
echo ready
sleep infinity
"""


class Machine:
    """Mount and PID namespaces. All their files and processes end with `close`."""

    def __init__(self, folder: Path, checkout: Path) -> None:
        self.folder = folder
        self.journal = folder / "journal"
        self.service: subprocess.Popen[bytes] | None = None
        (folder / "layers").mkdir()
        namespaces = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        command = [*namespaces, "sh", "-ec", SETUP, "setup", str(folder / "layers"), str(checkout)]
        self.holder = subprocess.Popen(command, cwd="/", stdout=subprocess.PIPE, text=True)
        assert self.holder.stdout and self.holder.stdout.readline() == "ready\n", "cannot create the namespaces"
        self.node = Node(self.path(DATA))

    def close(self) -> None:
        self.holder.kill()
        self.holder.communicate()
        if self.service:
            self.service.wait(TIMEOUT)

    def path(self, inside: str) -> Path:
        return Path(f"/proc/{self.holder.pid}/root{inside}")

    def _enter(self) -> list[str]:
        namespaces = f"/proc/{self.holder.pid}/ns"
        return ["nsenter", f"--mount={namespaces}/mnt", f"--pid={namespaces}/pid_for_children"]

    def run(self, *command: object, user: str = "root", check: bool = True) -> str:
        """Runs a command as `sudo -u USER` would, and returns its output."""
        line = [*self._enter(), "runuser", "-u", user, "--", *map(str, command)]
        environment = {"PATH": PATH, "LANG": "C.UTF-8"}
        done = subprocess.run(line, env=environment, capture_output=True, text=True, timeout=TIMEOUT)
        assert not check or done.returncode == 0, f"{command} exited with {done.returncode}: {done.stdout}{done.stderr}"
        return done.stdout + done.stderr

    def unit(self, name: str) -> dict[str, str]:
        """The settings of an installed unit."""
        return _assignments(self.path(f"/usr/lib/systemd/system/{name}"))

    def _spawn(self, name: str, setting: str, **environment: str) -> subprocess.Popen[bytes]:
        """Runs a command of a unit with the user, environment, restrictions and output that the unit sets."""
        unit = self.unit(name)
        if file := unit.get("EnvironmentFile"):
            variables = _assignments(self.path(file.removeprefix("-")))
            environment |= {key: " ".join(shlex.split(value)) for key, value in variables.items()}
        command = []
        for word in unit[setting].split():
            command += environment[word[1:]].split() if word.startswith("$") else [word]
        assert unit["ProtectSystem"] == "full" and "NoNewPrivileges" not in unit
        protect = 'mount --bind -o ro /usr /usr && mount --bind -o ro /etc /etc && exec "$@"'
        user = ["setpriv", "--reuid", unit["User"], "--regid", unit["Group"], "--init-groups"]
        line = [*self._enter(), "unshare", "--mount", "sh", "-c", protect, name, *user, *command]
        with self.journal.open("ab") as journal:
            stdout = subprocess.DEVNULL if unit.get("StandardOutput") == "null" else journal
            return subprocess.Popen(line, env={"PATH": PATH, "HOME": DATA} | environment, stdout=stdout, stderr=journal)

    def start(self) -> None:
        """Does what `systemctl start kodiak` does, and waits for the notification that the service is ready."""
        assert self.unit("kodiak.service")["Type"] == "notify"
        address = self.folder / "notify"
        address.unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as notifications:
            notifications.bind(str(address))
            os.chmod(address, 0o666)
            service = self.service = self._spawn("kodiak.service", "ExecStart", NOTIFY_SOCKET=str(address))

            def is_ready() -> bool:
                assert service.poll() is None, self.journal.read_text()
                try:
                    return notifications.recv(100) == b"READY=1"
                except BlockingIOError:
                    return False

            wait_until("the service is ready", is_ready)

    def stop(self) -> None:
        """Does what `systemctl stop kodiak` does."""
        assert self.unit("kodiak.service")["KillMode"] == "process"
        self.run("kill", "-TERM", self.node.endpoints()["pid"])
        assert self.service and self.service.wait(TIMEOUT) == 0, self.journal.read_text()

    def stop_guests(self) -> None:
        """Does what `systemctl stop kodiak-guests` does."""
        assert self._spawn("kodiak-guests.service", "ExecStop").wait(3 * TIMEOUT) == 0, self.journal.read_text()
        # Any other status would make systemd start the service again.
        assert self.service and self.service.wait(TIMEOUT) == 0, self.journal.read_text()


def _assignments(file: Path) -> dict[str, str]:
    lines = [line for line in file.read_text().splitlines() if "=" in line and not line.startswith("#")]
    return dict(line.split("=", 1) for line in lines)
