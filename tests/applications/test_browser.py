"""A page in Chromium uploads to a presigned URL on another origin."""

import http.server
import shutil
import threading

import pytest
from playwright.sync_api import sync_playwright

UPLOAD = """async ([url, text]) => {
    const options = {method: "PUT", body: text, headers: {"content-type": "text/markdown"}};
    return fetch(url, options).then(response => response.headers.get("etag"), error => error.name);
}"""
READ = "url => fetch(url, {cache: 'no-store'}).then(response => response.text(), error => error.name)"


class EmptyPage(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()


@pytest.fixture
def port():
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), EmptyPage) as server:
        threading.Thread(target=server.serve_forever).start()
        yield server.server_port
        server.shutdown()


@pytest.fixture
def page():
    # Playwright turns off Chromium's background networking, updates and metrics.
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--disable-gpu"]).new_page()


def test_only_an_allowed_origin_uploads_and_reads(store, port, page):
    def signed(operation, key, **parameters):
        return store.s3.generate_presigned_url(operation, {"Bucket": "uploads", "Key": key, **parameters})

    def upload(key):
        return page.evaluate(UPLOAD, [signed("put_object", key, ContentType="text/markdown"), "# 안녕"])

    allowed, refused = f"http://localhost:{port}", f"http://127.0.0.1:{port}"
    store.s3.create_bucket(Bucket="uploads")
    page.goto(allowed)
    assert upload("too early") == "TypeError"

    rule = {"AllowedOrigins": [allowed], "AllowedMethods": ["GET", "PUT"], "AllowedHeaders": ["*"]}
    store.s3.put_bucket_cors(Bucket="uploads", CORSConfiguration={"CORSRules": [{**rule, "ExposeHeaders": ["ETag"]}]})
    etag = upload("note")
    stored = store.s3.get_object(Bucket="uploads", Key="note")
    assert (stored["ETag"], stored["Body"].read().decode()) == (etag, "# 안녕")
    assert page.evaluate(READ, signed("get_object", "note")) == "# 안녕"

    page.goto(refused)
    assert upload("refused") == page.evaluate(READ, signed("get_object", "note")) == "TypeError"
    assert list(store.sizes("uploads")) == ["note"]
