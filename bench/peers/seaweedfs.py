"""SeaweedFS: master, volume server, filer and S3 gateway in one process."""

import json
import secrets
import time

import certificates
import daemons as daemon
import install

VERSION = "4.18"
# A new master delays creating volumes for about 15 s. Concurrent uploads stall or fail meanwhile.
SETTLE_SECONDS = 17


class SeaweedFS:
    name = "SeaweedFS"
    synced = "nothing (default)"
    api = "s3"

    def __init__(self):
        self.program = None

    def install(self):
        self.program = install.conda("seaweedfs", VERSION) / "weed"
        return VERSION

    def start_https(self, daemons, folder):
        return self.start(daemons, folder, certificates.issue(folder / "certs"))

    def start(self, daemons, folder, tls=None):
        access, secret = secrets.token_hex(10), secrets.token_hex(20)
        identity = {"name": "bench", "credentials": [{"accessKey": access, "secretKey": secret}],
                    "actions": ["Admin", "Read", "Write", "List"]}
        (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
        (folder / "s3.json").chmod(0o600)
        (folder / "data").mkdir()
        ports = daemon.free_ports(8)
        options = [f"-{server}.{kind}={ports.pop()}"
                   for server in ("master", "volume", "filer", "s3") for kind in ("port", "port.grpc")]
        s3 = next(int(option.split("=")[1]) for option in options if option.startswith("-s3.port="))
        sockets = [f"-{server}.localSocket={folder}/{server}.sock" for server in ("filer", "s3")]
        if tls:
            options += [f"-s3.cert.file={tls.certificate}", f"-s3.key.file={tls.key}"]
        # Every bucket takes several volumes: 8, the default, are few.
        daemons.start("weed", self.program, "server", f"-dir={folder}/data", "-ip=127.0.0.1", "-filer", "-s3",
                      f"-s3.config={folder}/s3.json", "-s3.port.iceberg=0", "-filer.disableDirListing",
                      "-master.telemetry=false", "-volume.max=300", "-volume.preStopSeconds=0",
                      "-master.peers=none", *options, *sockets)
        url = f"{'https' if tls else 'http'}://127.0.0.1:{s3}"
        daemons.wait("answer", daemon.answers(f"{url}/", tls and tls.ca_file))
        time.sleep(SETTLE_SECONDS)
        return {"s3": {"url": url, "access_key": access, "secret_key": secret, "region": "us-east-1"},
                "ca_file": tls and str(tls.ca_file)}
