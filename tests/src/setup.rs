//! Which binary the tests run, and for how many rounds.

use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;

use anyhow::{Context, Result, anyhow, ensure};

/// The gate runs one in this many seeds or rounds.
const GATE_DIVISOR: u64 = 20;
/// Some tests also check that their runs reached enough different states, which takes a few runs.
const MIN_ROUNDS: u64 = 10;

/// The number of seeds or rounds to run: `full` if `KODIAK_LONG_TESTS=1`, otherwise a slice of it.
pub fn scaled(full: u64) -> u64 {
    let long = std::env::var("KODIAK_LONG_TESTS").is_ok_and(|value| value == "1");
    if long { full } else { (full / GATE_DIVISOR).max(MIN_ROUNDS).min(full) }
}

/// The `kodiak` binary: `$KODIAK`, or an up-to-date build in this test's profile.
pub fn program() -> Result<PathBuf> {
    static BUILT: LazyLock<Result<PathBuf>> = LazyLock::new(build);
    match std::env::var_os("KODIAK") {
        Some(path) => Ok(path.into()),
        None => BUILT.as_ref().cloned().map_err(|error| anyhow!("{error:#}")),
    }
}

/// `cargo test` does not build another package's binary, which would leave it missing or stale.
fn build() -> Result<PathBuf> {
    let test = std::env::current_exe()?;
    // Cargo puts a test at PROFILE/build/PACKAGE/HASH/out/TEST.
    let folder = test.ancestors().nth(5).context("the test is not in a build folder")?;
    let target = folder.parent().context("the test is not in a target folder")?;
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["build", "--workspace", "--locked", "--bin", "kodiak", "--target-dir"]).arg(target);
    if !folder.ends_with("debug") {
        cargo.arg("--profile").args(folder.file_name());
    }
    // Some build scripts run again when these change, and Cargo sets them for a test.
    for (name, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            cargo.env_remove(name);
        }
    }
    ensure!(cargo.status().context("cannot run cargo")?.success(), "failed to build the kodiak binary");
    Ok(folder.join("kodiak"))
}
