"""The first build compiles RocksDB beside Cargo. A one-function C library stands for it, to keep the test short."""

import os
import shutil
import subprocess
from pathlib import Path

SCRIPTS = Path(__file__).resolve().parents[2] / "scripts"
PACKAGE = '[package]\nname = "{}"\nversion = "1.0.0"\nedition = "2021"\n'
FILES = {
    "Cargo.toml": PACKAGE.format("program") + '[dependencies]\nlibrocksdb-sys = { path = "sys" }\n',
    "src/lib.rs": "pub use librocksdb_sys::version;",
    "src/main.rs": 'fn main() { print!("{}", unsafe { program::version() }) }',
    "sys/Cargo.toml": PACKAGE.format("librocksdb-sys"),
    "sys/src/lib.rs": 'extern "C" { pub fn version() -> i32; }',
    # What the build script of librocksdb-sys prints for ROCKSDB_LIB_DIR and ROCKSDB_STATIC.
    "sys/build.rs": """fn main() {
        println!("cargo:rustc-link-search=native={}", std::env::var("ROCKSDB_LIB_DIR").unwrap());
        println!("cargo:rustc-link-lib=static=rocksdb");
    }""",
    ".cargo/config.toml": "",
}
# It finishes only after Cargo has compiled a crate that depends on it.
ROCKSDB = """
timeout 120 sh -c 'until ls target/debug/build/program/*/out/libprogram-*.rlib >/dev/null 2>&1; do sleep 0.05; done'
echo 'int version(void) { return 11; }' | cc -c -x c - -o version.o
mkdir -p "$1" && ar crs "$1/librocksdb.a" version.o
"""


def build(project, rocksdb):
    for name, text in {**FILES, "scripts/rocksdb": f"#!/bin/sh\nset -eu\n{rocksdb}"}.items():
        if not (project / name).exists() or name == "scripts/rocksdb":
            (project / name).parent.mkdir(parents=True, exist_ok=True)
            (project / name).write_text(text)
    (project / "scripts/rocksdb").chmod(0o755)
    for script in ("cargo-build", "env.sh", "jobs", "rustc-beside-rocksdb", "rustc-not-incremental"):
        shutil.copy(SCRIPTS / script, project / "scripts")

    variables = os.environ | {"KODIAK_CACHE": str(project / "cache"), "CARGO_TARGET_DIR": str(project / "target")}
    subprocess.run(["cargo", "generate-lockfile", "--offline", "--quiet"], cwd=project, env=variables, check=True)
    return subprocess.run([project / "scripts/cargo-build"], env=variables, capture_output=True, text=True)


def test_only_linking_waits_for_rocksdb(tmp_path):
    first = build(tmp_path, ROCKSDB)
    assert first.returncode == 0, first.stderr
    assert subprocess.check_output([tmp_path / "target/debug/program"]) == b"11"

    second = build(tmp_path, "false")
    assert second.returncode == 0, second.stderr
    assert "Compiling" not in second.stderr


def test_only_the_builds_after_the_first_are_incremental(tmp_path, monkeypatch):
    monkeypatch.delenv("CARGO_INCREMENTAL", raising=False)
    monkeypatch.delenv("CI", raising=False)
    assert build(tmp_path, ROCKSDB).returncode == 0
    assert list(tmp_path.glob("target/debug/incremental/*")) == []

    (tmp_path / "src/main.rs").write_text("fn main() {}")
    edited = build(tmp_path, ROCKSDB)
    assert "Compiling program" in edited.stderr and "Compiling librocksdb-sys" not in edited.stderr
    assert len(list(tmp_path.glob("target/debug/incremental/program-*"))) == 1


def test_a_build_fails_with_rocksdb_and_succeeds_when_it_is_repeated(tmp_path):
    failed = build(tmp_path, "false")
    assert failed.returncode != 0
    assert "RocksDB failed to compile" in failed.stderr

    assert build(tmp_path, ROCKSDB).returncode == 0
