//! Counts the storage calls and listing entries of each S3 and Swift operation on three replicas.
//!
//! `s3.txt` and `swift.txt` hold the requests, and `data` creates what they work on. Each request runs at two sizes.
//! `--nocapture` prints the counts.
#![cfg(test)]

mod cases;
mod cluster;
mod data;
mod versions;

use std::collections::BTreeSet;

use cases::{Case, Growth};
use cluster::{Cluster, Cost};

const SMALL: usize = 10;
const FACTOR: usize = 10;

async fn costs(cases: &[Case], size: usize) -> Vec<Result<Cost, String>> {
    let cluster = Cluster::with_remote().await;
    let variables = data::create(&cluster, size).await;
    let mut costs = Vec::new();
    for case in cases {
        let (responses, cost) = cluster.measure(&case.requests(&variables)).await;
        costs.push(responses.iter().try_for_each(|response| case.check(response)).map(|()| cost));
    }
    costs
}

/// A cost that is declared linear must grow, so that no declaration is looser than necessary.
fn fits(growth: Growth, small: Cost, large: Cost) -> bool {
    let is_within = |factor| large.calls <= factor * small.calls && large.rows <= factor * small.rows;
    match growth {
        Growth::Constant => is_within(1),
        // The first and last items of a series can be cheaper than the others.
        Growth::Linear => is_within(FACTOR + 2) && !is_within(1),
    }
}

#[tokio::test(start_paused = true)]
async fn no_cost_grows_faster_than_its_case_declares() {
    let cases: Vec<Case> = ["s3.txt", "swift.txt"].into_iter().flat_map(cases::read).collect();
    let small = costs(&cases, SMALL).await;
    let large = costs(&cases, SMALL * FACTOR).await;

    let mut failures = Vec::new();
    for (case, costs) in cases.iter().zip(small.into_iter().zip(large)) {
        match costs {
            (Ok(small), Ok(large)) => {
                let line = format!(
                    "{case}: {} to {} calls, {} to {} rows",
                    small.calls, large.calls, small.rows, large.rows
                );
                println!("{line}");
                if !fits(case.growth, small, large) {
                    failures.push(line);
                }
            }
            (Err(error), _) | (_, Err(error)) => failures.push(format!("{case}: {error}")),
        }
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

#[test]
fn every_s3_operation_has_a_case_that_succeeds() {
    let (_, source) = include_str!("../../src/s3/operation.rs").split_once("enum Operation {").unwrap();
    let lines = source.lines().take_while(|line| *line != "}").map(str::trim);
    let operations: BTreeSet<&str> =
        lines.filter(|line| !line.starts_with("//")).filter_map(|line| line.strip_suffix(',')).collect();
    assert!(operations.contains("PutObject"), "failed to parse the enum: {operations:?}");

    let cases = cases::read("s3.txt");
    let covered = cases.iter().filter(|case| case.status < 300).map(|case| case.operation.as_str()).collect();
    let missing: Vec<_> = operations.difference(&covered).collect();
    assert!(missing.is_empty(), "add {missing:?} to proxy/tests/cost/s3.txt");
}
