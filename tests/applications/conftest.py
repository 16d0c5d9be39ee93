"""One store over HTTP and one over HTTPS, each started on first use."""

import json
import os
import subprocess

import boto3
import pytest
from botocore.config import Config

KODIAK = os.environ["KODIAK"]
TIMEOUT = 600


class Store:
    def __init__(self, folder, *arguments):
        self.folder, self.data = folder, folder / "data"
        self.kodiak("up", "-d", "--listen", "127.0.0.1:0", *arguments)
        endpoints = json.loads((self.data / "endpoints.json").read_text())
        self.ca_file, s3 = endpoints.get("ca_file"), endpoints["s3"]
        self.url, self.region = s3["url"], s3["region"]
        self.access_key, self.secret_key = s3["access_key"], s3["secret_key"]
        self.s3 = boto3.client(
            "s3",
            self.region,
            endpoint_url=self.url,
            aws_access_key_id=self.access_key,
            aws_secret_access_key=self.secret_key,
            verify=self.ca_file,
            config=Config(signature_version="s3v4"),
        )

    def kodiak(self, *arguments):
        done = subprocess.run([KODIAK, *arguments, "--data", self.data], text=True, capture_output=True)
        assert done.returncode == 0, f"kodiak {arguments}: {done.stderr}"
        return done.stdout

    def environment(self, **variables):
        """The store's key and none of the caller's configuration. No tool looks for updates or instance metadata."""
        return {
            "PATH": os.environ["PATH"],
            "HOME": str(self.folder),
            "AWS_ACCESS_KEY_ID": self.access_key,
            "AWS_SECRET_ACCESS_KEY": self.secret_key,
            "AWS_DEFAULT_REGION": self.region,
            "AWS_EC2_METADATA_DISABLED": "true",
            "CHECKPOINT_DISABLE": "1",
            **variables,
        }

    def sizes(self, bucket):
        pages = self.s3.get_paginator("list_objects_v2").paginate(Bucket=bucket)
        return {entry["Key"]: entry["Size"] for page in pages for entry in page.get("Contents", [])}


@pytest.fixture(scope="session", autouse=True)
def isolated():
    assert os.environ.get("KODIAK_ISOLATED"), "run these tests with tests/applications/run"
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"


@pytest.fixture(scope="session")
def store(tmp_path_factory):
    store = Store(tmp_path_factory.mktemp("http"))
    yield store
    store.kodiak("down")


@pytest.fixture(scope="session")
def tls_store(tmp_path_factory):
    store = Store(tmp_path_factory.mktemp("https"), "--tls")
    yield store
    store.kodiak("down")


@pytest.fixture
def run():
    """Runs a program. It returns the output, or the error output of a program that must fail."""

    def run_program(*command, succeeds=True, **options):
        done = subprocess.run(command, text=True, capture_output=True, timeout=TIMEOUT, **options)
        assert (done.returncode == 0) == succeeds, f"{command}: {done.stdout}{done.stderr}"
        return done.stdout if succeeds else done.stderr

    return run_program
