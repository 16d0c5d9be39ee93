"""Static websites. Requests go to the loopback listener and name the site in their Host header."""

import json

import pytest
import requests
from botocore.exceptions import ClientError
from conftest import KODIAK, configured
from signing import UNSIGNED, Signer

INDEX = {"IndexDocument": {"Suffix": "index.html"}}
WITH_ERRORS = INDEX | {"ErrorDocument": {"Key": "error.html"}}
PAGES = ("index.html", "docs/index.html", "error.html", "info", "ä b/index.html", "private/index.html")


@pytest.fixture
def visit(store, s3, bucket):
    """Requests a path of a site whose pages contain their keys. Everything but private/ is public."""
    for key in PAGES:
        s3.put_object(Bucket=bucket, Key=key, Body=key.encode(), ContentType="text/html; charset=utf-8")
    arn = f"arn:aws:s3:::{bucket}"
    statements = [
        {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "NotResource": f"{arn}/private/*"},
        {"Effect": "Allow", "Principal": "*", "Action": "s3:ListBucket", "Resource": arn},
    ]
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": statements}))

    def request(path, method="GET", site=bucket, **headers):
        headers["Host"] = f"{site}.s3-website.localhost"
        url = store.endpoints["s3"]["url"] + path
        return requests.request(method, url, headers=headers, allow_redirects=False, timeout=60)

    return request


def page(response):
    return response.status_code, response.text


def redirect(response):
    return response.status_code, response.headers.get("Location")


def test_index_documents_and_folders(s3, bucket, visit):
    assert "<li>Code: NoSuchWebsiteConfiguration</li>" in visit("/").text
    assert "<li>Code: NoSuchBucket</li>" in visit("/", site="no-such-site").text
    s3.put_bucket_website(Bucket=bucket, WebsiteConfiguration=INDEX)
    assert page(visit("/")) == page(visit("/?acl&versionId=x")) == (200, "index.html")
    assert page(visit("/docs/")) == (200, "docs/index.html")
    assert page(visit("/info")) == (200, "info")
    assert page(visit("/", "HEAD")) == (200, "")
    assert page(visit("/", Range="bytes=0-4")) == (206, "index")
    assert visit("/", **{"If-None-Match": visit("/").headers["ETag"]}).status_code == 304
    assert redirect(visit("/docs?q=1")) == (302, "/docs/?q=1")
    assert redirect(visit("/ä b")) == (302, "/%C3%A4%20b/")
    assert [visit(path).status_code for path in ("/private/", "/private", "/missing")] == [403, 404, 404]
    assert visit("/index.html", "DELETE").status_code == 405
    assert "<li>Key: &lt;script&gt;</li>" in visit("/<script>").text


def test_the_error_document_keeps_the_status(s3, bucket, visit):
    s3.put_bucket_website(Bucket=bucket, WebsiteConfiguration=WITH_ERRORS)
    assert page(visit("/missing", Range="bytes=0-1")) == (404, "error.html")
    assert page(visit("/private/")) == (403, "error.html")
    s3.put_bucket_website(Bucket=bucket, WebsiteConfiguration=INDEX | {"ErrorDocument": {"Key": "private/index.html"}})
    assert "<li>Code: NoSuchKey</li>" in visit("/missing").text


def test_routing_rules_and_redirect_all(s3, bucket, visit):
    rules = [
        {"Condition": {"KeyPrefixEquals": "old/"}, "Redirect": {"ReplaceKeyPrefixWith": "docs/"}},
        {"Condition": {"KeyPrefixEquals": "gone"}, "Redirect": {"ReplaceKeyWith": "", "HttpRedirectCode": "307"}},
        {
            "Condition": {"HttpErrorCodeReturnedEquals": "404"},
            "Redirect": {"Protocol": "https", "HostName": "example.com", "ReplaceKeyPrefixWith": "#!/"},
        },
    ]
    s3.put_bucket_website(Bucket=bucket, WebsiteConfiguration=WITH_ERRORS | {"RoutingRules": rules})
    stored = s3.get_bucket_website(Bucket=bucket)
    del stored["ResponseMetadata"]
    assert stored == WITH_ERRORS | {"RoutingRules": rules}
    here = f"http://{bucket}.s3-website.localhost"
    assert redirect(visit("/old/a%3Fb?q=1")) == (301, f"{here}/docs/a%3Fb?q=1")
    assert redirect(visit("/gone/x")) == (307, f"{here}/")
    assert redirect(visit("/missing")) == (301, "https://example.com/#!/missing")
    assert page(visit("/")) == (200, "index.html")
    s3.put_bucket_website(Bucket=bucket, WebsiteConfiguration={"RedirectAllRequestsTo": {"HostName": "example.com"}})
    assert redirect(visit("/docs/?q=1")) == (301, "http://example.com/docs/?q=1")
    s3.delete_bucket_website(Bucket=bucket)
    assert visit("/").status_code == 404


def test_an_object_can_redirect(s3, bucket, visit):
    def location(key):
        return s3.head_object(Bucket=bucket, Key=key).get("WebsiteRedirectLocation")

    s3.put_bucket_website(Bucket=bucket, WebsiteConfiguration=INDEX)
    for key in ("moved", "private/moved"):
        s3.put_object(Bucket=bucket, Key=key, WebsiteRedirectLocation="/docs/")
    assert redirect(visit("/moved")) == (301, location("moved")) == (301, "/docs/")
    assert redirect(visit("/private/moved")) == (403, None)
    s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/moved")
    assert location("copy") is None
    s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/copy", WebsiteRedirectLocation="https://example.com")
    assert location("copy") == "https://example.com"
    upload = {"Bucket": bucket, "Key": "parts"}
    upload["UploadId"] = s3.create_multipart_upload(**upload, WebsiteRedirectLocation="/")["UploadId"]
    etag = s3.upload_part(**upload, PartNumber=1, Body=b"x")["ETag"]
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
    assert location("parts") == "/"
    with pytest.raises(ClientError, match="InvalidRedirectLocation"):
        s3.put_object(Bucket=bucket, Key="moved", WebsiteRedirectLocation="docs/")


def test_cors_applies_to_the_website(s3, bucket, visit):
    s3.put_bucket_website(Bucket=bucket, WebsiteConfiguration=INDEX)
    rule = {"AllowedOrigins": ["*"], "AllowedMethods": ["GET"]}
    s3.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": [rule]})
    asks = {"Origin": "https://example.com", "Access-Control-Request-Method": "GET"}
    for response in (visit("/", Origin="https://example.com"), visit("/", "OPTIONS", **asks)):
        assert (response.status_code, response.headers["Access-Control-Allow-Origin"]) == (200, "*")


def test_an_invalid_configuration_leaves_the_previous_one(s3, bucket):
    def routing(*rules):
        return INDEX | {"RoutingRules": list(rules)}

    with pytest.raises(ClientError, match="NoSuchWebsiteConfiguration"):
        s3.get_bucket_website(Bucket=bucket)
    s3.put_bucket_website(Bucket=bucket, WebsiteConfiguration=WITH_ERRORS)
    secure = {"Redirect": {"Protocol": "https"}}
    cases = [
        ({}, "InvalidArgument"),
        ({"IndexDocument": {"Suffix": "a/b"}}, "InvalidArgument"),
        (INDEX | {"RedirectAllRequestsTo": {"HostName": "example.com"}}, "InvalidArgument"),
        ({"RedirectAllRequestsTo": {"HostName": "https://example.com"}}, "InvalidRequest"),
        (routing(), "MalformedXML"),
        (routing({"Redirect": {"Protocol": "ftp"}}), "InvalidRequest"),
        (routing({"Redirect": {"HttpRedirectCode": "200"}}), "InvalidRequest"),
        (routing({"Redirect": {"ReplaceKeyWith": "a", "ReplaceKeyPrefixWith": "b"}}), "InvalidRequest"),
        (routing(secure | {"Condition": {}}), "InvalidRequest"),
        (routing(*[secure] * 51), "InvalidRequest"),
    ]
    for configuration, code in cases:
        with pytest.raises(ClientError, match=code):
            s3.put_bucket_website(Bucket=bucket, WebsiteConfiguration=configuration)
    assert s3.get_bucket_website(Bucket=bucket)["ErrorDocument"] == WITH_ERRORS["ErrorDocument"]


def test_a_custom_host_serves_only_its_website(tmp_path):
    hosts = '\n[proxy.website]\nhosts = { "www.example.com" = "blog" }\n'
    with configured(tmp_path / "data", hosts) as store:
        signer = Signer(store.endpoints["s3"])
        site = "<WebsiteConfiguration><IndexDocument><Suffix>info</Suffix></IndexDocument></WebsiteConfiguration>"
        for path, acl, body in ("", "private", ""), ("?website", "private", site), ("/info", "public-read", "page"):
            headers = signer.headers("PUT", f"/blog{path}", UNSIGNED, {"x-amz-acl": acl})
            assert signer.send("PUT", f"/blog{path}", headers, body.encode()).status == 200
        for host in "blog.s3-website.localhost", "www.example.com", "WWW.example.com.:8080":
            assert [signer.send("GET", path, {"host": host}).body for path in ("/", "/info")] == [b"page"] * 2
            assert signer.send("GET", "/minio/health/live", {"host": host}).status == 403
            assert signer.send("PUT", "/info", {"host": host}).status == 405
        for host in "blog", "example.com", "a.www.example.com":
            assert signer.send("GET", "/", {"host": host}).code == "AccessDenied"

    config = store.data / "kodiak.toml"
    text = 'name = "node.example.com"\n' + config.read_text()
    text = text.replace("[proxy]\n", '[proxy]\npublic_url = "http://S3.example.com:9000"\n')
    own = dict.fromkeys(("localhost", "blog.localhost", "node.example.com", "s3.example.com"), "Kodiak's own names")
    invalid = dict.fromkeys(("127.0.0.1", "example.com:80", "Example.com", "localhost.", ""), "lowercase host name")
    for host, message in (own | invalid).items():
        config.write_text(text.replace("www.example.com", host))
        assert message in store.run(KODIAK, "run", "--config", config, check=False), host
