"""The gate reports failures and skips truthfully, and set-up continues without apt."""

import os
import pathlib
import shutil
import subprocess

import pytest

SCRIPTS = pathlib.Path(__file__).resolve().parents[2] / "scripts"
PASSED = "<testcase/>"
SKIPS = '<testcase><skipped message="why"/></testcase><testcase><system-err>SKIPPED: why</system-err></testcase>'
NO_POSTGRES = "<testcase><system-err>{}\\nSKIPPED: ran on SQLite only; why\\n{}</system-err></testcase>"
SQLITE_ONLY = "PostgreSQL is left to make unit-all."


def report(cases):
    return f"printf '<testsuite>{cases}</testsuite>' >$$KODIAK_JUNIT"


@pytest.mark.parametrize(("recipe", "ci", "totals"), [
    (report(PASSED * 2), "true", "3 passed, 0 failed, 0 skipped"),
    (report(SKIPS), "", "1 passed, 0 failed, 2 skipped"),
    (report(SKIPS), "true", "1 passed, 2 failed, 0 skipped"),
    (report("<testcase><failure/></testcase><testcase><error/></testcase>"), "", "1 passed, 2 failed, 0 skipped"),
    (report(NO_POSTGRES.format("", "")), "true", "1 passed, 1 failed, 0 skipped"),
    (report(NO_POSTGRES.format(SQLITE_ONLY, "")), "true", "2 passed, 0 failed, 0 skipped"),
    (report(NO_POSTGRES.format(SQLITE_ONLY, "SKIPPED: why")), "true", "1 passed, 1 failed, 0 skipped"),
    (report(PASSED) + "; false", "", "2 passed, 1 failed, 0 skipped"),
    (report(""), "", "1 passed, 1 failed, 0 skipped"),
    ("false", "", "1 passed, 1 failed, 0 skipped"),
])
def test_totals_and_exit_status(tmp_path, recipe, ci, totals):
    (tmp_path / "Makefile").write_text(f"first:\n\t{recipe}\nsecond:\n\ttrue\n")
    result = subprocess.run([SCRIPTS / "suites", "first", "second"], cwd=tmp_path, env={**os.environ, "CI": ci},
                            capture_output=True, text=True)
    assert result.stdout.splitlines()[-1] == totals
    assert (result.returncode == 0) == (" 0 failed" in totals)


def test_the_slowest_tests_are_listed(tmp_path):
    cases = "".join(f'<testcase classname="suite" name="t{seconds}" time="{seconds}"/>' for seconds in range(25))
    (tmp_path / "Makefile").write_text(f"first:\n\t@{report(cases)}\n")
    output = subprocess.check_output([SCRIPTS / "suites", "first"], cwd=tmp_path, text=True)
    listed = [line.split()[-1] for line in output.splitlines() if " suite " in line]
    assert listed == [f"t{seconds}" for seconds in range(24, 4, -1)]


@pytest.mark.parametrize(("long", "server"), [("", ""), ("1", "url")])
def test_only_the_gate_leaves_out_postgresql(long, server):
    variables = os.environ | {"KODIAK_LONG_TESTS": long, "KODIAK_TEST_POSTGRES": "url"}
    command = [SCRIPTS / "sqlite-only", "printenv", "KODIAK_TEST_POSTGRES"]
    result = subprocess.run(command, env=variables, capture_output=True, text=True)
    assert (result.stdout.strip(), SQLITE_ONLY in result.stderr) == (server, not long)


def test_ci_rebuilds_exactly_what_differs_from_the_last_clone(tmp_path):
    variables = {"PATH": os.environ["PATH"], "KODIAK_CACHE": str(tmp_path / "cache")}

    def run_in_clone(name, **files):
        clone = tmp_path / name
        shutil.copytree(SCRIPTS.parent / ".ci", clone / ".ci")
        rules = "test: a.out b.out\n\t@test ! -e c\nci:\n\t@echo ,\n%.out: %\n\t@cp $< $@; cat $@\n"
        for file, text in {"Makefile": rules, ".gitignore": "*.out", **files}.items():
            (clone / file).write_text(text)
            os.utime(clone / file, (0, 0))
        result = subprocess.run([clone / ".ci/run"], env=variables, capture_output=True, text=True)
        # A file system's clock may be too coarse to order this run and the next.
        for file in (tmp_path / "cache/ci").glob("*.out"):
            os.utime(file, ns=(0, file.with_suffix("").stat().st_mtime_ns))
        return result.stdout, result.returncode == 0

    assert run_in_clone("first", a="a1", b="b1", c="") == ("a1b1,\n", False)
    assert run_in_clone("second", a="a1", b="b2") == ("b2,\n", True)
    assert run_in_clone("third", a="a1", b="b2") == (",\n", True)

    # As the cache of a workflow restores it.
    (tmp_path / "cache").rename(tmp_path / "saved")
    shutil.copytree(tmp_path / "saved", tmp_path / "cache")
    assert run_in_clone("fourth", a="a1", b="b2") == (",\n", True)
    assert not run_in_clone("fifth", a="a1", b="b2", Makefile="test:\nci:\n\tfalse\n")[1]


def test_packages_are_named_where_there_is_no_apt(tmp_path):
    result = subprocess.run([SCRIPTS / "packages", "clang", "git"], env={"PATH": str(tmp_path)}, capture_output=True)
    assert result.returncode == 0
    assert b"clang git" in result.stderr


def test_system_services_are_masked_before_their_packages_are_installed(tmp_path):
    log = tmp_path / "log"
    programs = {"apt-get": f'echo apt-get "$@" >>{log}', "systemctl": f'echo systemctl "$@" >>{log}', "id": "echo 0",
                "dpkg": '[ "$2" = ovn-central ] && echo "Status: install ok installed"'}
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    path = f"{tmp_path}:{os.environ['PATH']}"
    subprocess.run([SCRIPTS / "packages", "ovn-central", "ovn-host"], env={"PATH": path}, check=True)
    _, mask, install = log.read_text().splitlines()
    assert mask == "systemctl mask --quiet ovn-host ovn-controller"
    assert install.startswith("apt-get install") and install.endswith(" ovn-host")


def test_a_novnc_archive_with_another_hash_is_not_installed(tmp_path):
    archive = tmp_path / "registry/@novnc/novnc/-/novnc-1.7.0.tgz"
    archive.parent.mkdir(parents=True)
    archive.write_text("something else")
    variables = {"KODIAK_CACHE": str(tmp_path / "cache"), "npm_config_registry": f"file://{tmp_path}/registry"}
    result = subprocess.run([SCRIPTS / "novnc", tmp_path / "novnc"], env=os.environ | variables, capture_output=True)
    assert result.returncode == 1
    assert b"SHA-256" in result.stderr
    assert not (tmp_path / "novnc").exists()
