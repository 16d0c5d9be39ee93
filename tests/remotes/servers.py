"""The other stores, as the benchmarks set them up. Running this file installs them."""

from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from daemons import Daemons
from garage import Garage
from radosgw import Radosgw
from seaweedfs import SeaweedFS
from sites import Store

SERVERS = {"ceph": Radosgw(), "garage": Garage(fsync=False), "seaweedfs": SeaweedFS()}


class Remote(Store):
    def __init__(self, name, endpoint):
        self.name = name
        self.url = endpoint["url"]
        self.address = self.url.removeprefix("http://")
        self.region = endpoint["region"]
        self.keys = endpoint["access_key"], endpoint["secret_key"]
        self.s3 = self.client(self.keys)
        self.has_versioning = name != "garage"


def to(bucket):
    return {"Destination": {"Bucket": f"arn:aws:s3:::{bucket}"}}


@contextmanager
def running(name):
    """Starts an empty store, and removes its data afterwards."""
    server = SERVERS[name]
    server.install()
    with TemporaryDirectory(prefix=f"kodiak-{name}-") as folder:
        daemons = Daemons(Path(folder))
        try:
            yield Remote(name, server.start(daemons, Path(folder))["s3"])
        finally:
            daemons.stop()


if __name__ == "__main__":
    for server in SERVERS.values():
        print(server.name, server.install())
