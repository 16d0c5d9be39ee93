"""OpenTofu's S3 back end, with encrypted state and a lock file."""

import json
import shutil
import subprocess

import pytest

MAIN = """
terraform {
  backend "s3" {
    bucket       = "state"
    key          = "demo.tfstate"
    endpoints    = { s3 = "URL" }
    encrypt      = true
    use_lockfile = true

    use_path_style              = true
    skip_credentials_validation = true
    skip_metadata_api_check     = true
    skip_requesting_account_id  = true
  }
}

variable "text" {}

resource "terraform_data" "note" {
  input = var.text
}

output "text" {
  value = terraform_data.note.output
}
"""
MISSING = "OpenTofu is not installed. Put tofu on PATH (opentofu.org), or micromamba, which gets it from conda-forge."


@pytest.mark.skipif(not shutil.which("tofu"), reason=MISSING)
def test_state_is_encrypted_and_a_lock_blocks_a_second_run(store, run, tmp_path):
    options = {"env": store.environment(TF_CLI_ARGS="-no-color"), "cwd": tmp_path}

    def stored_text():
        state = store.s3.get_object(Bucket="state", Key="demo.tfstate")
        assert state["ServerSideEncryption"] == "AES256"
        return json.load(state["Body"])["outputs"]["text"]["value"]

    store.s3.create_bucket(Bucket="state")
    (tmp_path / "main.tf").write_text(MAIN.replace("URL", store.url))
    run("tofu", "init", **options)
    run("tofu", "apply", "-auto-approve", "-var=text=first", **options)
    assert stored_text() == "first"

    # A run that waits for approval holds the lock.
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(["tofu", "apply", "-var=text=second"], **pipes, **options) as holder:
        assert any("Only 'yes' will be accepted" in line for line in holder.stdout)
        assert "demo.tfstate.tflock" in store.sizes("state")
        refusal = run("tofu", "apply", "-auto-approve", "-var=text=third", succeeds=False, **options)
        assert "Error acquiring the state lock" in refusal and "PreconditionFailed" in refusal
        assert stored_text() == "first"
        holder.communicate("yes\n")
    assert holder.returncode == 0
    assert stored_text() == run("tofu", "output", "-raw", "text", **options) == "second"
    assert list(store.sizes("state")) == ["demo.tfstate"]
