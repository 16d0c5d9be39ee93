"""PyIceberg on three nodes, with no credentials but those that its catalog vends."""

import json
import random
import sys
import threading
from contextlib import ExitStack
from pathlib import Path

import boto3
import pyarrow
import pytest
from iceberg_catalog import BUCKET, Catalog
from pyiceberg.catalog.rest import RestCatalog

sys.path.append(str(Path(__file__).parents[1] / "operator"))
from nodes import Node  # noqa: E402
from probes import iam_client  # noqa: E402
from stores import cluster  # noqa: E402

READ_WRITE = "arn:aws:iam::aws:policy/KodiakS3ReadWriteAccess"


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    def new_node(name):
        node = Node(tmp_path_factory.mktemp("n") / name)
        stack.callback(node.kill)
        return node

    with ExitStack() as stack:
        nodes = cluster(new_node)
        nodes[0].s3().create_bucket(Bucket=BUCKET)
        yield nodes


@pytest.mark.parametrize("role_name", ["self", "tables"])
def test_vended_credentials_reach_only_their_table(nodes, role_name, request):
    iam, urls, user = iam_client(nodes[0]), [node.endpoints()["s3"]["url"] for node in nodes], f"catalog-{role_name}"
    principal, role = {"AWS": iam.create_user(UserName=user)["User"]["Arn"]}, "arn:aws:iam:::role/self"
    iam.attach_user_policy(UserName=user, PolicyArn=READ_WRITE)
    key = iam.create_access_key(UserName=user)["AccessKey"]
    if role_name != "self":
        trust = json.dumps({"Statement": {"Effect": "Allow", "Principal": principal, "Action": "sts:AssumeRole"}})
        role = iam.create_role(RoleName=role_name, AssumeRolePolicyDocument=trust)["Role"]["Arn"]
        iam.attach_role_policy(RoleName=role_name, PolicyArn=READ_WRITE)
    session = boto3.Session(key["AccessKeyId"], key["SecretAccessKey"], region_name="us-east-1")
    server = Catalog(*(session.client(service, endpoint_url=urls[0]) for service in ("s3", "sts")), role, urls[1])
    threading.Thread(target=server.serve_forever).start()
    request.addfinalizer(server.server_close)
    request.addfinalizer(server.shutdown)

    catalog, draw = RestCatalog("lake", uri=f"http://127.0.0.1:{server.server_port}"), random.Random(1)
    # 12 MB, which PyArrow uploads in parts.
    rows = pyarrow.table({"id": range(3000), "payload": [draw.randbytes(4000) for _ in range(3000)]})
    events, salaries = (catalog.create_table(f"db.{name}", rows.schema) for name in ("events", "salaries"))
    events.append(rows)
    events.delete("id >= 100")
    server.endpoint = urls[2]
    events = catalog.load_table("db.events")
    assert events.scan().to_arrow().to_pydict() == rows[:100].to_pydict()

    salaries.io.new_input(salaries.metadata_location).open().close()
    with pytest.raises(OSError, match="(?i)access.denied"):
        events.io.new_input(salaries.metadata_location).open()
    iam.delete_access_key(UserName=user, AccessKeyId=key["AccessKeyId"])
    with pytest.raises(OSError, match="(?i)access.denied"):
        events.scan().to_arrow()
