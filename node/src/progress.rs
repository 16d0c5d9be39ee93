//! Progress of long commands: a bar on a terminal, plain lines on standard error otherwise.

use std::cell::Cell;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};

use crate::output::complain;
use crate::output::redirect::{self, Event};

/// The shortest time between two plain lines, so that a log stays readable.
const LINE_INTERVAL: Duration = Duration::from_secs(5);
/// A rate measured over less time says little.
const MIN_MEASURED: Duration = Duration::from_secs(2);
const TEMPLATE: &str = "{prefix} [{bar:30}] {msg}";

/// The progress of one piece of work. Dropping it without [`Progress::finish`] leaves the last state on screen.
pub struct Progress {
    what: String,
    bar: Option<ProgressBar>,
    current: Cell<Sample>,
    /// The first report. Work done before it, as by an interrupted run, does not count towards the rate.
    first: Cell<Option<Sample>>,
    printed: Cell<Option<Sample>>,
}

#[derive(Clone, Copy)]
struct Sample {
    done: u64,
    total: u64,
    at: Instant,
}

impl Progress {
    /// `what` names the work and its unit, such as "Copying rows". Nothing is shown before [`Progress::set`].
    pub fn new(what: &str, total: u64) -> Progress {
        let bar = (std::io::stderr().is_terminal() && !redirect::is_active()).then(|| {
            let style =
                ProgressStyle::with_template(TEMPLATE).unwrap_or_else(|_| ProgressStyle::default_bar());
            ProgressBar::new(total).with_style(style.progress_chars("=> ")).with_prefix(what.to_owned())
        });
        Progress {
            what: what.to_owned(),
            // `TERM=dumb` hides the bar.
            bar: bar.filter(|bar| !bar.is_hidden()),
            current: Cell::new(Sample { done: 0, total, at: Instant::now() }),
            first: Cell::new(None),
            printed: Cell::new(None),
        }
    }

    /// Reports the amount done so far. The total may change.
    pub fn set(&self, done: u64, total: u64) {
        let sample = Sample { done, total: total.max(done), at: Instant::now() };
        self.current.set(sample);
        self.first.set(self.first.get().or(Some(sample)));
        if !self.redirect(false) {
            self.show(self.printed.get().is_none_or(|last| sample.at - last.at >= LINE_INTERVAL));
        }
    }

    /// Measures the rate from the next report on, because the work so far was skipped.
    pub fn restart_estimate(&self) {
        self.first.set(None);
    }

    /// The estimated time to completion, once there has been measurable progress.
    pub fn remaining(&self) -> Option<Duration> {
        estimate(self.first.get()?, self.current.get())
    }

    /// Prints a line without disturbing the bar.
    pub fn note(&self, text: &str) {
        match &self.bar {
            Some(bar) => bar.suspend(|| complain(format_args!("{text}"))),
            None => complain(format_args!("{text}")),
        }
    }

    /// Shows the work as complete.
    pub fn finish(&self) {
        let current = self.current.get();
        self.current.set(Sample { done: current.total, ..current });
        if !self.redirect(true) {
            self.show(current.total > 0);
            self.bar.iter().for_each(ProgressBar::finish);
        }
    }

    /// Returns whether the caller of a command shows the progress instead.
    fn redirect(&self, finished: bool) -> bool {
        let Sample { done, total, .. } = self.current.get();
        redirect::send(|| Event::Progress { what: self.what.clone(), done, total, finished })
    }

    fn show(&self, is_line_due: bool) {
        let sample = self.current.get();
        let text = describe(sample, self.remaining());
        let is_new = |last: Sample| (last.done, last.total) != (sample.done, sample.total);
        if let Some(bar) = &self.bar {
            bar.set_length(sample.total);
            bar.set_position(sample.done);
            bar.set_message(text);
        } else if is_line_due && self.printed.get().is_none_or(is_new) {
            complain(format_args!("{}: {text}", self.what));
            self.printed.set(Some(sample));
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.iter().filter(|bar| !bar.is_finished()).for_each(ProgressBar::abandon);
    }
}

/// Extrapolates the mean rate since `first`.
fn estimate(first: Sample, last: Sample) -> Option<Duration> {
    let (done, elapsed) = (last.done.saturating_sub(first.done), last.at - first.at);
    if done == 0 || elapsed < MIN_MEASURED || last.done == last.total {
        return None;
    }
    let seconds = elapsed.as_secs_f64() * (last.total - last.done) as f64 / done as f64;
    Some(Duration::from_secs(seconds.ceil() as u64))
}

fn describe(sample: Sample, remaining: Option<Duration>) -> String {
    let percent = (u128::from(sample.done) * 100).checked_div(sample.total.into()).unwrap_or(100);
    let left = remaining.map(|left| {
        let seconds = left.as_secs();
        let rounded = if seconds > 600 { seconds - seconds % 60 } else { seconds };
        format!(", about {} left", humantime::format_duration(Duration::from_secs(rounded)))
    });
    format!("{} of {} ({percent}%){}", sample.done, sample.total, left.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_ignores_work_done_before_the_first_report() {
        let first = Sample { done: 500, total: 1000, at: Instant::now() };
        let later = |done, seconds| Sample { done, total: 1000, at: first.at + Duration::from_secs(seconds) };
        let last = later(600, 20);
        assert_eq!(describe(last, estimate(first, last)), "600 of 1000 (60%), about 1m 20s left");
        assert_eq!(estimate(first, later(500, 20)), None, "no progress");
        assert_eq!(estimate(first, later(600, 1)), None, "too early");
        assert_eq!(estimate(first, later(1000, 20)), None, "complete");
    }

    #[test]
    fn skipped_work_does_not_count_towards_the_rate() {
        let progress = Progress::new("Restoring", 1000);
        progress.set(1, 1000);
        progress.restart_estimate();
        progress.set(800, 1000);
        let last = progress.current.get();
        progress.current.set(Sample { done: 900, at: last.at + Duration::from_secs(20), ..last });
        assert_eq!(progress.remaining(), Some(Duration::from_secs(20)));
    }
}
