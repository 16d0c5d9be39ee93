//! Reports that the node has recently refused requests from overload.

use std::time::{Duration, Instant};

use super::{Code, Finding};

/// Long enough for an operator to look after a client has complained.
const RECENT_MINUTES: u64 = 10;

pub(super) fn finding(last_refusal: Option<Instant>, now: Instant) -> Option<Finding> {
    let is_recent = now.saturating_duration_since(last_refusal?) < Duration::from_secs(60 * RECENT_MINUTES);
    is_recent.then(|| {
        Code::OVERLOADED.finding(format!(
            "it was overloaded and refused requests in the last {RECENT_MINUTES} minutes. Reduce the load, or add capacity"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_reported_for_ten_minutes() {
        let refused = Instant::now();
        let after = |seconds| finding(Some(refused), refused + Duration::from_secs(seconds));
        assert_eq!(finding(None, refused), None);
        assert!(after(599).unwrap().is(Code::OVERLOADED));
        assert_eq!(after(600), None);
    }
}
