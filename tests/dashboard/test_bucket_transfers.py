"""A bucket's page shows its import and its replication."""

from cloud import MARKUP, until
from playwright.sync_api import expect


def test_an_import_shows_its_source_and_the_keys_that_failed(ui, user, s3, cloud):
    s3.put_object(Bucket="files", Key=MARKUP, SSECustomerAlgorithm="AES256", SSECustomerKey="k" * 32)
    account = f"--account=AUTH_{user.project_id}"
    cloud.kodiak("import", "start", "--local=files", "--to=moved", "--detach", account)
    card = ui.main.get_by_role("region", name="Import", exact=True)
    until(lambda: ui.goto("/buckets/moved") or MARKUP in card.inner_text(), "the failed key")
    expect(card).to_contain_text("files")
    ui.check("bucket-import")
    cloud.kodiak("import", "finish", "moved", "--force", account)
    ui.goto("/buckets/moved")
    expect(card).to_have_count(0)


def test_a_source_shows_its_backlog_and_a_replica_its_role(ui, user, s3, cloud, start_cloud, open_browser):
    access, secret = user.key()
    remote = {"endpoint": user.urls["s3"], "access_key": access, "secret_key": secret, "accounts": ["*"]}
    source = start_cloud({"proxy.remote.far": remote})
    own, enabled = source.admin.s3(), {"Status": "Enabled"}
    own.create_bucket(Bucket="files")
    for client in own, s3:
        client.put_bucket_versioning(Bucket="files", VersioningConfiguration=enabled)
    rule = enabled | {"Prefix": "", "Destination": {"Bucket": "arn:aws:s3:::files"}}
    rules = {"Role": "arn:aws:iam:::role/far", "Rules": [rule]}
    own.put_bucket_replication(Bucket="files", ReplicationConfiguration=rules)
    ui.goto("/buckets/files")
    expect(ui.main).to_contain_text("read-only replica")

    ui = open_browser(source).log_in(source.admin)
    card = ui.main.get_by_role("region", name="Replication", exact=True)
    until(lambda: ui.goto("/buckets/files") or "Caught up" in card.inner_text(), "the target")
    cloud.kodiak("replication", "promote", "files", f"--account=AUTH_{user.project_id}")
    own.put_object(Bucket="files", Key="key")
    until(lambda: ui.goto("/buckets/files") or "Error" in card.inner_text(), "the refusal")
    expect(card.get_by_role("definition")).to_contain_text(["Error", "far/files", "1", "seconds"])
    ui.check("bucket-replication")
