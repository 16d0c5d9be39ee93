//! Imports and replication between two simulated clusters, each with its own faults.

mod import;
mod replication;
mod site;
mod wan;

use kodiak_tests::scaled;
use kodiak_tests::workload::{BUCKETS, Bucket, Report};
use tokio::time::timeout;

use crate::{LIMIT, seeds};

/// One for each combination of faults.
const GATE_SEEDS: u64 = 4;

/// The seed's kind of bucket, and the name that the workload gives it.
fn choose(kinds: &[&str], seed: u64) -> (Bucket, String) {
    let kind = kinds[seed as usize % kinds.len()];
    let bucket = BUCKETS.into_iter().find(|bucket| bucket.name == kind).expect("a kind of bucket");
    (bucket, format!("{kind}-{seed}"))
}

/// The text of each XML element with this name.
fn elements<'a>(text: &'a str, name: &str) -> Vec<&'a str> {
    let (open, close) = (format!("<{name}>"), format!("</{name}>"));
    text.split(&open).skip(1).filter_map(|rest| Some(rest.split_once(&close)?.0)).collect()
}

fn check_seeds(all: u64, simulate: impl AsyncFn(u64) -> Result<Report, String>) {
    let mut total = Report::default();
    for seed in seeds(0..if scaled(all) == all { all } else { GATE_SEEDS }) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        let run =
            async { timeout(LIMIT, Box::pin(simulate(seed))).await.unwrap_or(Err("it does not end".into())) };
        let known = total.violations.len();
        match runtime.expect("a runtime").block_on(run) {
            Ok(report) => total.add(report),
            Err(error) => total.violations.push(error),
        }
        for violation in &mut total.violations[known..] {
            *violation = format!("SIM_SEEDS={seed}..{}: {violation}", seed + 1);
        }
    }
    println!("{total}");
    if let Err(error) = total.verify(40) {
        panic!("{error}");
    }
}
