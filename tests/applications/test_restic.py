"""restic, with a key that is limited to its repository's prefix."""

import json
import random


def files(folder):
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_backup_check_prune_and_restore(store, run, tmp_path):
    store.s3.create_bucket(Bucket="backups")
    key = json.loads(store.kodiak("key", "create", "--bucket", "backups", "--prefix", "laptop/", "--json"))
    environment = store.environment(
        AWS_ACCESS_KEY_ID=key["access_key"],
        AWS_SECRET_ACCESS_KEY=key["secret_key"],
        RESTIC_REPOSITORY=f"s3:{store.url}/backups/laptop",
        RESTIC_PASSWORD="only for this test",
    )
    source, rng = tmp_path / "source", random.Random(1)
    (source / "문서").mkdir(parents=True)

    def restic(*arguments, **options):
        return run("restic", "--no-cache", *arguments, env=environment, cwd=source, **options)

    for number in range(50):
        (source / f"문서/note {number}").write_bytes(rng.randbytes(rng.randrange(20_000)))
    (source / "video").write_bytes(rng.randbytes(24 << 20))
    restic("init")
    restic("backup", ".")
    (source / "video").write_bytes(rng.randbytes(2 << 20))
    restic("backup", ".")
    assert sum(store.sizes("backups").values()) > 26 << 20

    restic("forget", "--keep-last", "1", "--prune")
    assert sum(store.sizes("backups").values()) < 5 << 20
    assert "no errors were found" in restic("check", "--read-data")
    restic("restore", "latest", "--target", tmp_path / "restored")
    assert files(tmp_path / "restored") == files(source)

    assert "denied" in restic("--repo", f"s3:{store.url}/backups/other", "init", succeeds=False).lower()
    assert all(name.startswith("laptop/") for name in store.sizes("backups"))
