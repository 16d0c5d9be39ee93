"""AWS's SDK for JavaScript. The checks are in javascript/sdk.mjs."""

from pathlib import Path

import pytest


@pytest.mark.parametrize("scenario", ["streams", "multipart", "presigned", "encryption"])
def test_the_sdk(tls_store, run, scenario):
    tls_store.s3.create_bucket(Bucket=scenario)
    environment = tls_store.environment(
        AWS_ENDPOINT_URL=tls_store.url, AWS_REGION=tls_store.region, NODE_EXTRA_CA_CERTS=tls_store.ca_file
    )
    run("node", Path(__file__).with_name("javascript") / "sdk.mjs", scenario, env=environment)
    assert tls_store.sizes(scenario)
