//! Reports tests that cannot run on this machine.

use std::io::Write;

/// Reports the current test as skipped. The caller then returns without testing.
///
/// # Panics
/// When `CI=true`, where every test must run.
#[track_caller]
pub fn skip(reason: &str) {
    assert!(!std::env::var("CI").is_ok_and(|ci| ci == "true"), "CI=true allows no skips: {reason}");
    report(reason);
}

/// Reports the current test as skipped if `qemu-utils` is not installed. Returns true if the caller must return.
///
/// # Panics
/// Where [`skip`] does.
#[must_use]
#[track_caller]
pub fn skip_without_qemu() -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_installed = |program| std::env::split_paths(&path).any(|folder| folder.join(program).is_file());
    let is_missing = !["qemu-img", "qemu-io", "qemu-nbd"].into_iter().all(is_installed);
    if is_missing {
        skip("qemu-utils is not installed");
    }
    is_missing
}

/// Prints the line that `scripts/suites` counts.
pub(super) fn report(reason: &str) {
    // The test harness would capture and hide `eprintln!`.
    let _ = writeln!(std::io::stderr(), "SKIPPED: {reason}");
}
