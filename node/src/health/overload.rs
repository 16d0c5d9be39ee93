//! Reports that the node has recently refused requests from overload.

use std::time::{Duration, Instant};

use crate::finding::{Code, Finding};

/// Long enough for an operator to look after a client has complained.
const RECENT_MINUTES: u64 = 10;

pub(super) fn finding(
    last_refusal: Option<Instant>,
    last_full_backlog: Option<(Instant, String)>,
    now: Instant,
) -> Option<Finding> {
    let is_recent = |time| now.saturating_duration_since(time) < Duration::from_secs(60 * RECENT_MINUTES);
    if !is_recent(last_refusal?) {
        return None;
    }

    Some(Code::OVERLOADED.finding(match last_full_backlog {
        Some((time, webhook)) if is_recent(time) => format!(
            "it refused requests in the last {RECENT_MINUTES} minutes, some or all because the backlog of webhook \
             {webhook} was full. Check that its receiver accepts events"
        ),
        _ => format!(
            "it was overloaded and refused requests in the last {RECENT_MINUTES} minutes. Reduce the load, or add capacity"
        ),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_reported_for_ten_minutes() {
        let refused = Instant::now();
        let after = |seconds| finding(Some(refused), None, refused + Duration::from_secs(seconds));
        assert_eq!(finding(None, None, refused), None);
        assert!(after(599).unwrap().is(Code::OVERLOADED));
        assert_eq!(after(600), None);
    }

    #[test]
    fn a_webhook_is_named_for_ten_minutes() {
        let full = Instant::now();
        let is_named_after = |seconds| {
            let now = full + Duration::from_secs(seconds);
            format!("{:?}", finding(Some(now), Some((full, "events".into())), now)).contains("webhook events")
        };
        assert!(is_named_after(599));
        assert!(!is_named_after(600));
    }
}
