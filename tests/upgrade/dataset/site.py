"""A second store. It is the source of an import, the target of replication, and the remote for checkpoints."""

from harness.nodes import Node

NAME = "offsite"
#: In the private network namespace.
ADDRESS = "127.0.0.30:8080"
CHECKPOINT_BUCKET = "checkpoints"
#: The interval is longer than any test runs, so only a command writes a checkpoint.
CHECKPOINT_CONFIG = f"""
[checkpoint]
remote = "{NAME}"
bucket = "{CHECKPOINT_BUCKET}"
every = 86400
keep = 1
"""


def create(site: Node) -> None:
    site.start(f"--listen={ADDRESS}", "--devices=1", "--services=none")
    site.wait_until_ready()


def remote_config(site: Node) -> str:
    keys = site.endpoints()["s3"]
    return f"""
[proxy.remote.{NAME}]
endpoint = "http://{ADDRESS}"
access_key = "{keys["access_key"]}"
secret_key = "{keys["secret_key"]}"
accounts = ["*"]
"""
