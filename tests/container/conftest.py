"""Fixtures for the image's tests. Run them with tests/container/run."""

import os
from pathlib import Path

import boto3
import pytest
from botocore.config import Config
from engine import loaded

ROOT = Path(__file__).parents[2]
SECRET = "5e0b93c7a14f68d2"


@pytest.fixture(scope="session")
def engine():
    assert os.environ.get("KODIAK_ISOLATED"), "the containers use fixed ports: run tests/container/run"
    with loaded(Path(os.environ["KODIAK_IMAGE"])) as podman:
        yield podman


@pytest.fixture
def podman(engine):
    yield engine
    for name in engine("ps", "--all", "--format={{.Names}}").stdout.split():
        print(f"--- log of {name}\n{engine.log(name)[-3000:]}")
    engine.clear()


def client(host="127.0.0.1", access_key="admin", secret=SECRET):
    config = Config(proxies={}, retries={"max_attempts": 0}, max_pool_connections=64)
    keys = {"aws_access_key_id": access_key, "aws_secret_access_key": secret}
    return boto3.client("s3", endpoint_url=f"http://{host}:9000", region_name="auto", config=config, **keys)
