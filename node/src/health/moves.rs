//! Moves between storage policies in `kodiak status`.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use kodiak_proxy::store::{MoveReport, Store};
use kodiak_storage_api::Placement;
use serde::Serialize;

use super::margin::Margin;
use crate::config::settings::Settings;
use crate::finding::{Code, Finding};
use crate::local::{self, Request};
use crate::text::printable;

/// The rest of the status must not wait long for a store that is unwell.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Further moves are only in the JSON.
const MAX_LINES: usize = 5;

/// A bucket whose move has not finished.
#[derive(Serialize)]
pub struct Move {
    #[serde(flatten)]
    report: MoveReport,
    /// What the weakest policy with objects of the bucket survives.
    survives: Margin,
}

/// The node's response to [`Request::Moves`].
pub(crate) async fn reports(store: &Arc<Store>) -> Result<Vec<MoveReport>> {
    let reports = Box::pin(store.unfinished_moves());
    Ok(tokio::time::timeout(TIMEOUT, reports).await.context("the store has not responded")??)
}

/// What a node says about its own lifecycle job.
pub(super) fn failed_transition(store: &Store) -> Option<Finding> {
    let (bucket, error) = store.failed_transition()?;
    Some(
        Code::MOVE_FAILING
            .finding(printable(&format!("a lifecycle transition in {bucket} has failed ({error})"))),
    )
}

/// The unfinished moves, and their problems. Blocks.
pub(super) fn gather(settings: &Settings, placement: &Placement) -> (Vec<Move>, Vec<Finding>) {
    match local::ask::<Vec<MoveReport>>(settings, &Request::Moves) {
        Ok(reports) => {
            let moves: Vec<Move> =
                reports.into_iter().flatten().map(|report| Move::of(report, placement)).collect();
            let findings = moves.iter().filter_map(Move::finding).collect();
            (moves, findings)
        }
        Err(error) => {
            let message = format!(
                "The state of bucket moves is unknown ({error}). If the node has not restarted since an upgrade, restart it."
            );
            (Vec::new(), vec![Code::STATE_UNKNOWN.finding(message)])
        }
    }
}

pub(super) fn lines(moves: &[Move]) -> impl Iterator<Item = (&'static str, String)> {
    let more = moves.len().checked_sub(MAX_LINES).filter(|more| *more > 0);
    let more = more.map(|more| format!("{more} more: see `kodiak bucket move`."));
    moves.iter().take(MAX_LINES).map(Move::line).chain(more).map(|line| ("Move", line))
}

impl Move {
    fn of(report: MoveReport, placement: &Placement) -> Move {
        let is_used = |name: &String| *name == report.to || report.from.contains(name);
        let used = placement.objects.iter().filter(|policy| is_used(&policy.name));
        let tolerances: Vec<_> = used.map(|policy| placement.tolerance(policy)).collect();
        let survives = Margin {
            disks: tolerances.iter().map(|it| it.disks).min().unwrap_or(0),
            nodes: tolerances.iter().map(|it| it.nodes).min().unwrap_or(0),
        };
        Move { report, survives }
    }

    fn line(&self) -> String {
        let MoveReport { bucket, account, to, .. } = &self.report;
        printable(&format!(
            "{bucket} ({account}) is moving to {to}: {}. Until that ends, it survives the loss of {}.",
            crate::moves::progress(&self.report),
            self.survives
        ))
    }

    fn finding(&self) -> Option<Finding> {
        let MoveReport { bucket, account, to, error, .. } = &self.report;
        let message =
            format!("The move of {bucket:?} to {to} keeps trying after an error: {}.", error.as_ref()?);
        Some(Code::MOVE_FAILING.finding(printable(&message)).about(format!("{account}/{bucket}")))
    }
}
