"""A small Iceberg REST catalog that vends credentials for each table through AssumeRole."""

import http.server
import json
import uuid

from pyiceberg.catalog.rest import CreateTableRequest
from pyiceberg.table import CommitTableRequest
from pyiceberg.table.metadata import new_table_metadata
from pyiceberg.table.update import update_table_metadata

BUCKET = "lake"


class Catalog(http.server.HTTPServer):
    """Has one namespace. Clients are sent to the S3 endpoint in `endpoint`."""

    def __init__(self, s3, sts, role, endpoint):
        super().__init__(("127.0.0.1", 0), Handler)
        self.s3, self.sts, self.role, self.endpoint, self.tables = s3, sts, role, endpoint, {}

    def save(self, name, metadata):
        key = f"{name}/metadata/{uuid.uuid4()}.metadata.json"
        self.s3.put_object(Bucket=BUCKET, Key=key, Body=metadata.model_dump_json())
        self.tables[name] = f"s3://{BUCKET}/{key}", metadata
        return self.load(name)

    def create(self, request):
        layout = request.table_schema, request.partition_spec, request.write_order
        return self.save(request.name, new_table_metadata(*layout, f"s3://{BUCKET}/{request.name}", {}))

    def commit(self, name, request):
        _, metadata = self.tables[name]
        for requirement in request.requirements:
            requirement.validate(metadata)
        return self.save(name, update_table_metadata(metadata, request.updates))

    def load(self, name):
        location, metadata = self.tables[name]
        vended = [{"prefix": metadata.location, "config": self.vend(name)}]
        return {
            "metadata-location": location,
            "metadata": json.loads(metadata.model_dump_json()),
            "storage-credentials": vended,
        }

    def vend(self, name):
        arn, prefix = f"arn:aws:s3:::{BUCKET}", {"StringLike": {"s3:prefix": f"{name}/*"}}
        statements = [
            {"Effect": "Allow", "Action": ["s3:GetObject", "s3:PutObject"], "Resource": f"{arn}/{name}/*"},
            {"Effect": "Allow", "Action": "s3:ListBucket", "Resource": arn, "Condition": prefix},
        ]
        policy = json.dumps({"Version": "2012-10-17", "Statement": statements})
        key = self.sts.assume_role(RoleArn=self.role, RoleSessionName=name, Policy=policy)["Credentials"]
        return {
            "s3.endpoint": self.endpoint,
            # Without a region, PyIceberg asks AWS for it.
            "s3.region": "us-east-1",
            "s3.access-key-id": key["AccessKeyId"],
            "s3.secret-access-key": key["SecretAccessKey"],
            "s3.session-token": key["SessionToken"],
        }


class Handler(http.server.BaseHTTPRequestHandler):
    def reply(self, body):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def do_GET(self):
        name = self.path.split("?")[0].split("/")[-1]
        self.reply({"defaults": {}, "overrides": {}} if name == "config" else self.server.load(name))

    def do_POST(self):
        name, body = self.path.split("/")[-1], self.rfile.read(int(self.headers["Content-Length"]))
        if name == "tables":
            self.reply(self.server.create(CreateTableRequest.model_validate({"location": None} | json.loads(body))))
        else:
            self.reply(self.server.commit(name, CommitTableRequest.model_validate_json(body)))
