//! Waits for work that the server does in the background.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::json;

use super::{Client, Report, State, Totals};
use crate::output::{complain, with_causes};
use crate::progress::Progress;
use crate::text::printable;

/// How long the server may be away, as for a restart.
const MAX_OUTAGE: Duration = Duration::from_secs(600);
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_secs(1);
const LINE_INTERVAL: Duration = Duration::from_secs(5);
const MIB: u64 = 1 << 20;

/// A bar once the total is known, and a line now and then until it is.
struct Screen {
    bar: Option<(&'static str, Progress)>,
    last_line: Instant,
    obstacle: Option<String>,
}

impl Screen {
    fn update(&mut self, reports: &[Report]) {
        let seen = |report: &Report| match report.state {
            State::Finished => report.total,
            _ => report.checked_pass().map(|pass| pass.seen),
        };
        let seen: Totals = reports.iter().filter_map(seen).sum();
        let Some(total) = reports.iter().map(|report| report.total).sum::<Option<Totals>>() else {
            if self.last_line.elapsed() >= LINE_INTERVAL && self.obstacle.is_none() {
                let backlog: u64 = reports.iter().map(|report| report.backlog).sum();
                self.note(&if backlog > 0 {
                    format!("Backlog: {backlog}")
                } else {
                    format!("So far: {seen}")
                });
            }
            return;
        };
        let is_copying = reports.iter().any(|report| report.state == State::Copying);
        let (label, done, total) = match is_copying {
            true if total.bytes / MIB > total.versions => {
                ("Copying MiB", seen.bytes / MIB, total.bytes / MIB)
            }
            true => ("Copying versions", seen.versions, total.versions),
            false => ("Verifying versions", seen.versions, total.versions),
        };
        self.bar.take_if(|(shown, _)| *shown != label);
        self.bar.get_or_insert_with(|| (label, Progress::new(label, total))).1.set(done, total);
    }

    fn note(&mut self, text: &str) {
        self.last_line = Instant::now();
        match &self.bar {
            Some((_, bar)) => bar.note(text),
            None => complain(format_args!("{text}")),
        }
    }

    /// Prints each obstacle once.
    fn wait_for(&mut self, obstacle: Option<String>) {
        if let Some(text) = obstacle.as_ref().filter(|_| obstacle != self.obstacle) {
            self.note(&format!("Waiting: {}", printable(text)));
        }
        self.obstacle = obstacle;
    }
}

impl Client {
    /// Refreshes the reports until all are done, and shows the progress on standard error.
    pub fn follow(&self, reports: &mut [Report], is_done: impl Fn(&Report) -> bool) -> Result<()> {
        self.follow_until(reports, |reports| reports.iter().all(&is_done))
    }

    /// Like [`Client::follow`], with one condition for all reports.
    pub fn follow_until(
        &self,
        reports: &mut [Report],
        mut is_done: impl FnMut(&[Report]) -> bool,
    ) -> Result<()> {
        let request = match &*reports {
            [only] => json!({ "account": only.account, "bucket": only.bucket }),
            _ => json!({}),
        };
        let (begun, mut last_response) = (Instant::now(), Instant::now());
        let mut screen = Screen { bar: None, last_line: begun, obstacle: None };
        while !is_done(reports) {
            screen.update(reports);
            std::thread::sleep((begun.elapsed() / 10).clamp(MIN_INTERVAL, MAX_INTERVAL));
            match self.call("status", request.clone()) {
                Ok(fresh) => {
                    refresh(reports, fresh)?;
                    last_response = Instant::now();
                    screen.wait_for(
                        reports.iter().find_map(|it| Some(format!("{}: {}", it.bucket, it.error.as_ref()?))),
                    );
                }
                Err(error) if last_response.elapsed() < MAX_OUTAGE => {
                    screen.wait_for(Some(with_causes(&error)))
                }
                Err(error) => {
                    return Err(error.context("stopped waiting. The work resumes when the server is back"));
                }
            }
        }
        screen.bar.iter().for_each(|(_, bar)| bar.finish());
        Ok(())
    }
}

fn refresh(reports: &mut [Report], mut fresh: Vec<Report>) -> Result<()> {
    for old in reports {
        let at = fresh
            .iter()
            .position(|new| (new.kind, &new.account, &new.bucket) == (old.kind, &old.account, &old.bucket));
        *old = fresh
            .swap_remove(at.with_context(|| format!("the {} of {:?} was removed", old.kind, old.bucket))?);
    }
    Ok(())
}
