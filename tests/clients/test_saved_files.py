"""Request bodies as editors and shells save them."""

import base64
import hmac
import json

import pytest
import requests
from signing import UNSIGNED, Signer

SAVED = {
    "utf-8 with a mark": lambda text: text.encode("utf-8-sig"),
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "cr": lambda text: text.replace("\n", "\r").encode(),
    "utf-16 from powershell": lambda text: ("\ufeff" + text).replace("\n", "\r\n").encode("utf-16-le"),
    "utf-16 big-endian": lambda text: ("\ufeff" + text).encode("utf-16-be"),
    "blank lines": lambda text: f"\n{text}\n\n".encode(),
}


@pytest.fixture(params=SAVED)
def save(request):
    return SAVED[request.param]


def keys(s3, bucket):
    return [entry["Key"] for entry in s3.list_objects_v2(Bucket=bucket).get("Contents", [])]


def test_a_bulk_delete_list(s3, swift, bucket, save):
    for key in "é", "last", "last\u3000":
        s3.put_object(Bucket=bucket, Key=key, Body=b"")
    swift.post_account({}, query_string="bulk-delete", data=save(f"{bucket}/é\n{bucket}/last\u3000\n"))
    assert keys(s3, bucket) == ["last"]


def test_a_manifest(swift, bucket, save):
    swift.put_object(bucket, "é", b"ab")
    manifest = json.dumps([{"path": f"/{bucket}/é"}] * 2, indent=1, ensure_ascii=False)
    swift.put_object(bucket, "large", save(manifest), query_string="multipart-manifest=put")
    assert swift.get_object(bucket, "large")[1] == b"abab"


def test_s3_xml(s3, store, bucket, save):
    for key in "é", "b", "kept":
        s3.put_object(Bucket=bucket, Key=key, Body=b"")
    document = ('<?xml version="1.0"?>\n<Delete xmlns="urn:any">\n <Object><Key>é</Key></Object>\n'
                " <Quiet>true</Quiet>\n <!-- note -->\n <Object>\n  <Key>b</Key>\n </Object>\n</Delete>\n")
    signer, path = Signer(store.endpoints["s3"]), f"/{bucket}?delete"
    assert signer.send("POST", path, signer.headers("POST", path, UNSIGNED), save(document)).status == 200
    assert keys(s3, bucket) == ["kept"]


def test_a_post_policy(s3, store, bucket, save):
    policy = {"expiration": "2100-01-01T00:00:00Z", "conditions": [{"bucket": bucket}, {"key": "é"}]}
    # In lines of 76 characters, as the base64 command writes it.
    encoded, login = base64.encodebytes(save(json.dumps(policy, indent=1, ensure_ascii=False))), store.endpoints["s3"]
    signature = base64.b64encode(hmac.digest(login["secret_key"].encode(), encoded, "sha1"))
    fields = {"key": "é", "AWSAccessKeyId": login["access_key"], "policy": encoded, "signature": signature}
    response = requests.post(f"{login['url']}/{bucket}", data=fields, files={"file": b"x"})
    assert (response.status_code, keys(s3, bucket)) == (204, ["é"]), response.text


def test_tags_in_any_script(s3, bucket):
    tags = [{"Key": "名前", "Value": "山田\u3000太郎\u00a0A"}, {"Key": "हिन्दी", "Value": "cafe\u0301 น้ำ"}]
    s3.put_object(Bucket=bucket, Key="k", Body=b"")
    s3.put_object_tagging(Bucket=bucket, Key="k", Tagging={"TagSet": tags})
    assert s3.get_object_tagging(Bucket=bucket, Key="k")["TagSet"] == tags
