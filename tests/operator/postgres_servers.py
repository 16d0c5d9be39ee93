"""PostgreSQL servers and PgBouncer on loopback, for tests that stop or promote them."""

import os
import shutil
import signal
import socket
import subprocess
from pathlib import Path

from nodes import TIMEOUT, wait_until

# These programs refuse to run as root.
_USER = "postgres" if os.getuid() == 0 else None


def _program(name: str) -> str:
    installed = sorted(Path("/usr/lib/postgresql").glob(f"*/bin/{name}"))
    return str(installed[-1]) if installed else name


def pgbouncer() -> str | None:
    return shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")


class Server:
    """A process with a folder and a port of its own. The user `kodiak` needs no password."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        folder.mkdir(mode=0o700)
        if _USER:
            folder.parent.chmod(0o711)
            shutil.chown(folder, _USER)
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.port: int = free.getsockname()[1]
        self.address = f"127.0.0.1:{self.port}"
        self.url = f"postgres://kodiak@{self.address}/postgres"
        self._process: subprocess.Popen[bytes] | None = None
        self._crash_signal = signal.SIGQUIT

    def start_primary(self) -> None:
        self._run("initdb", "-D", "data", "-U", "kodiak", "-A", "trust", "-E", "UTF8", "--locale=C.UTF-8", "--no-sync")
        self._start_postgres()

    def start_stale_standby(self, primary: "Server") -> None:
        """Starts a standby that receives nothing after its base backup, like a replica that lags."""
        self._run("pg_basebackup", "-D", "data", "-d", primary.url, "--checkpoint=fast", "--no-sync")
        (self.folder / "data/standby.signal").touch()
        self._start_postgres()

    def promote(self) -> None:
        self._run("pg_ctl", "-D", "data", "promote")

    def start_pgbouncer(self, primary: "Server", settings: str) -> None:
        (self.folder / "users.txt").write_text('"kodiak" ""\n')
        (self.folder / "pgbouncer.ini").write_text(
            f"[databases]\npostgres = host=127.0.0.1 port={primary.port}\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {self.port}\nunix_socket_dir =\n"
            f"auth_type = trust\nauth_file = users.txt\n{settings}\n"
        )
        # PgBouncer has no handler for SIGQUIT, which a shell's background job ignores.
        self._crash_signal = signal.SIGKILL
        self._start(pgbouncer() or "pgbouncer", "pgbouncer.ini")

    def crash(self) -> None:
        """Stops the server without a checkpoint."""
        if self._process:
            self._process.send_signal(self._crash_signal)
            self._process.wait(TIMEOUT)

    def recover(self) -> None:
        """Starts a crashed server again, on the same port."""
        self._start_postgres()

    def _start_postgres(self) -> None:
        options = ["listen_addresses=127.0.0.1", f"port={self.port}", "unix_socket_directories=", "fsync=off"]
        self._start(_program("postgres"), "-D", "data", *(f"--{option}" for option in options))

    def _start(self, *command: str) -> None:
        process = self._process = subprocess.Popen(command, cwd=self.folder, user=_USER)

        def is_ready() -> bool:
            assert process.poll() is None, f"{command[0]} exited"
            check = [_program("pg_isready"), "--quiet", "--dbname", self.url]
            return subprocess.run(check, timeout=TIMEOUT).returncode == 0

        wait_until(f"{command[0]} accepts connections", is_ready)

    def _run(self, name: str, *arguments: str) -> None:
        subprocess.run([_program(name), *arguments], cwd=self.folder, user=_USER, check=True, timeout=TIMEOUT)
