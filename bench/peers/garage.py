"""Garage: one node, with and without its settings for durable writes."""

import json
import secrets

import daemons as daemon
import install

VERSION = "2.2.0"

CONFIG = """
metadata_dir = "{folder}/meta"
data_dir = "{folder}/data"
db_engine = "lmdb"
replication_factor = 1
metadata_fsync = {fsync}
data_fsync = {fsync}
rpc_bind_addr = "127.0.0.1:{rpc}"
rpc_public_addr = "127.0.0.1:{rpc}"
rpc_secret = "{secret}"

[s3_api]
s3_region = "garage"
api_bind_addr = "127.0.0.1:{s3}"

[admin]
api_bind_addr = "127.0.0.1:{admin}"
"""


class Garage:
    api = "s3"

    def __init__(self, fsync):
        self.fsync = fsync
        self.name = "Garage, fsync" if fsync else "Garage"
        self.synced = "data and metadata (data_fsync, metadata_fsync)" if fsync else "nothing (default)"
        self.program = None

    def install(self):
        self.program = install.conda("garage", VERSION) / "garage"
        return VERSION

    def start(self, daemons, folder):
        rpc, s3, admin = daemon.free_ports(3)
        config = folder / "garage.toml"
        config.write_text(CONFIG.format(folder=folder, fsync=str(self.fsync).lower(), rpc=rpc, s3=s3,
                                        admin=admin, secret=secrets.token_hex(32)))
        config.chmod(0o600)
        command = (self.program, "-c", config)
        daemons.start("garage", *command, "server", environment={"RUST_LOG": "warn"})
        daemons.wait("answer", daemon.answers(f"http://127.0.0.1:{s3}/"))
        node = install.output_of(*command, "node", "id", "--quiet").partition("@")[0]
        install.output_of(*command, "layout", "assign", "--zone", "1", "--capacity", "100G", node)
        install.output_of(*command, "layout", "apply", "--version", "1")
        request = json.dumps({"name": "bench", "allow": {"createBucket": True}})
        key = json.loads(install.output_of(*command, "json-api", "CreateKey", request))
        return {"s3": {"url": f"http://127.0.0.1:{s3}", "access_key": key["accessKeyId"],
                       "secret_key": key["secretAccessKey"], "region": "garage"}}
