"""Returning a folder to an earlier time."""

from datetime import UTC, datetime, timedelta, timezone

from cloud import MARKUP, until
from playwright.sync_api import expect
from test_file_manager import VERSIONED, failures
from test_objects import keys, read


def picked(time):
    """As a browser in Seoul shows it. A picker's value has no seconds if they are zero."""
    return time.astimezone(timezone(timedelta(hours=9))).strftime("%Y-%m-%dT%H:%M:%S").removesuffix(":00")


def test_a_folder_is_rewound_after_a_dry_run(log_in, s3, user):
    ui = log_in(user, timezone_id="Asia/Seoul")
    s3.put_bucket_versioning(**VERSIONED)
    old = [f"w d/{MARKUP}", "w d/busy"]
    for key in old:
        s3.put_object(Bucket="files", Key=key, Body=b"old")
    time = datetime.now(UTC).replace(microsecond=0) + timedelta(seconds=1)
    to = picked(time)
    ui.goto("/buckets/files?prefix=w%20d/")
    until(lambda: datetime.now(UTC) > time, "the next second")
    for key in [*old, "w d/note", "outside"]:
        s3.put_object(Bucket="files", Key=key, Body=b"ransom")
    card, apply = ui.page.locator(".upload"), ui.page.get_by_role("button", name="Apply these changes")
    ui.choose("Rewind")
    proposed = datetime.fromisoformat(ui.dialog.get_by_label("Time").input_value() + "+09:00")
    assert timedelta(minutes=55) < time - proposed < timedelta(minutes=62)
    ui.refused({"Time": picked(time + timedelta(days=1))}, "Enter a time in the past")
    ui.submit({"Time": to}, check="rewind")
    assert ui.commands[-1].endswith(f"--to {time:%Y-%m-%dT%H:%M:%SZ}")
    expect(apply).to_be_enabled()
    local = time + timedelta(hours=9)
    expect(card).to_contain_text(f"how they were at {local:%b %-d, %Y, %-I:%M:%S %p} GMT+9.")
    expect(card.locator("summary")).to_have_text(["To restore: 2", "To delete: 1", "Cannot be rewound: 0"])
    card.get_by_text("To restore").click()
    expect(card.get_by_text(old[0])).to_be_visible()
    ui.check("rewind-plan")
    card.get_by_role("button", name="Cancel").click()

    ui.choose("Rewind")
    ui.submit({"Time": to})
    expect(apply).to_be_enabled()
    assert read(s3, old[0]) == b"ransom"
    s3.put_object(Bucket="files", Key="w d/busy", Body=b"since the dry run")
    apply.click()
    expect(failures(ui)).to_contain_text(["changed after the rewind began"])
    assert read(s3, "w d/busy") == b"since the dry run"
    card.get_by_role("button", name="Retry").click()
    apply.click()
    ui.finish()
    assert {key: read(s3, key) for key in keys(user)} == dict.fromkeys(old, b"old") | {"outside": b"ransom"}
