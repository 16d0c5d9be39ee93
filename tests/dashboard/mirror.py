"""A web server on loopback that stands in for a distribution's mirror, and a catalogue that points to it."""

import hashlib
import json
import subprocess
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Self


class Files(BaseHTTPRequestHandler):
    """Serves the working directory. It withholds the second half of NAME while NAME.hold exists."""

    def do_GET(self) -> None:
        file = Path(Path(self.path).name)
        if not file.is_file():
            self.send_error(404)
            return
        data = file.read_bytes()
        self.send_response(200)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data[: len(data) // 2])
        while Path(f"{file}.hold").exists():
            time.sleep(0.05)
        self.wfile.write(data[len(data) // 2 :])


class Mirror:
    """`enter` is the command prefix that leads to the node's network namespace."""

    def __init__(self, folder: Path, enter: tuple[str, ...] = ()) -> None:
        self.folder, self.catalogue = folder, folder / "catalogue.toml"
        self.process = subprocess.Popen([*enter, sys.executable, __file__], cwd=folder, stdout=subprocess.PIPE)
        assert self.process.stdout
        port = int(self.process.stdout.readline())
        self.url = f"http://127.0.0.1:{port}"
        self.settings: dict[str, Any] = {
            "image.import": {"private_addresses": True, "ports": [port]},
            "image_catalogue": {"file": str(self.catalogue)},
        }

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.communicate()

    def supply(self, cloud: Any, more_settings: dict[str, Any]) -> Any:
        """Restarts a cloud with this mirror as its catalogue and its only allowed source."""
        cloud.down()
        cloud.configure({"image.import": None})
        cloud.configure(self.settings | more_settings)
        cloud.up()
        return cloud

    def publish(self, name: str, data: bytes) -> str:
        (self.folder / name).write_bytes(data)
        return f"{self.url}/{name}"

    def hold(self, name: str) -> Path:
        """Stalls downloads until the returned file is deleted."""
        (file := self.folder / f"{name}.hold").touch()
        return file

    def offer(self, distro: str, data: bytes, **keys: object) -> None:
        """Adds the entry DISTRO-1 to the catalogue. Its file is DISTRO.img."""
        sums = f"{hashlib.sha512(data).hexdigest()}  {distro}.img\n"
        entry = {
            "name": f"{distro}-1",
            "title": f"{distro.title()} 1",
            "url": self.publish(f"{distro}.img", data),
            "checksum": self.publish(f"{distro}-SHA512SUMS", sums.encode()),
            "login_user": distro,
            "disk_format": "raw",
            "min_disk": 1,
            "properties.os_distro": distro,
            **keys,
        }
        with self.catalogue.open("a") as file:
            file.write("[[image]]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in entry.items()))


if __name__ == "__main__":
    with ThreadingHTTPServer(("127.0.0.1", 0), Files) as server:
        print(server.server_port, flush=True)
        server.serve_forever()
