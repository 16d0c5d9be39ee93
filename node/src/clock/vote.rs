//! Decides what time it is from the clocks of a cluster's voters. Every time is an offset from this machine's uptime,
//! in microseconds, so it stays constant while a clock runs normally.

use crate::query::Reading;

pub const SECOND: i64 = 1_000_000;
/// Clocks that are closer than this agree.
pub const TOLERANCE: i64 = 30 * SECOND;

pub fn agree(a: i64, b: i64) -> bool {
    a.abs_diff(b) <= TOLERANCE.unsigned_abs()
}

/// The confirmed time, if there is one. `heard` has the voters that respond, including this node if it votes.
pub fn confirmed(own: Reading, heard: &[Reading], voters: usize) -> Option<i64> {
    let mut clocks: Vec<i64> = heard.iter().map(|reading| reading.system).collect();
    clocks.sort_unstable();
    let majority = clocks.windows(voters / 2 + 1).rfind(|some| agree(some[0], some[voters / 2]));
    let relayed = heard.iter().filter_map(|reading| reading.confirmed).min();
    match voters {
        // An only voter watches its own clock for jumps.
        1 => relayed.or(own.confirmed),
        _ => majority.map(|some| some[0]).or(own.confirmed).or(relayed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400 * SECOND;

    fn started(system: i64) -> Reading {
        Reading { system, confirmed: None }
    }

    #[test]
    fn a_minority_never_sets_the_time() {
        for wrong in [10 * DAY, -10 * DAY] {
            assert_eq!(confirmed(started(wrong), &[wrong, 0, 5].map(started), 3), Some(0));
            assert_eq!(confirmed(started(wrong), &[wrong, 0].map(started), 3), None);
            assert_eq!(confirmed(started(wrong), &[wrong, wrong, 0].map(started), 5), None);
        }
        assert_eq!(confirmed(started(20 * SECOND), &[20 * SECOND, 0, 0].map(started), 3), Some(0));
    }

    #[test]
    fn a_confirmed_time_lasts_until_a_majority_has_another() {
        let jumped = Reading { system: DAY, confirmed: Some(0) };
        assert_eq!(confirmed(jumped, &[jumped], 3), Some(0));
        assert_eq!(confirmed(started(0), &[started(0), jumped], 2), Some(0));
        assert_eq!(confirmed(started(0), &[jumped], 1), Some(0));
        assert_eq!(confirmed(jumped, &[jumped, jumped], 3), Some(DAY));
    }
}
