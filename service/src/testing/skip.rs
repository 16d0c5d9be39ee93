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

/// Prints the line that `scripts/suites` counts.
pub(super) fn report(reason: &str) {
    // The test harness would capture and hide `eprintln!`.
    let _ = writeln!(std::io::stderr(), "SKIPPED: {reason}");
}
