//! The checked S3 and Swift workload. Its model knows no moves, so any effect of one is a violation.

use kodiak_tests::workload::{BUCKETS, Report, Round, Session, Size};

use super::{Moves, Run, Setup, blocks, check_seeds, simulate};

/// A move of the bucket takes seconds to begin, so the clients must keep working for a while.
const SIZE: Size = Size { lanes: 2, keys: 3, large_objects: false };
/// The other keys follow their bucket, except for writes that choose a class.
const MOVED_SINGLY: [&str; 3] = ["key000", "key001", "key005"];
/// About 2% of a run's requests.
const ERRORS_IN_A_RAISE: usize = 6;

async fn scenario(run: &Run) -> Result<(Report, Moves), String> {
    let session = Session::log_in(run.cluster.clone(), "test:tester", "testing").await?;
    let mut bucket = BUCKETS[run.seed as usize % BUCKETS.len()].moving();
    bucket.erasure = run.seed % 3 == 1;
    let round = Round::prepare(&session, &[bucket], SIZE, run.seed).await?;
    let name = round.bucket_names().remove(0);
    run.client.prepare_uploads(&name).await?;

    let clients = async {
        round.run().await;
        Ok(())
    };
    run.disturb(&name, |key| MOVED_SINGLY.contains(&key), clients).await?;

    let report = round.finish().await?;
    if !report.violations.is_empty() {
        return Err(report.violations.join("\n"));
    }
    // A write can fail while the nodes adopt new rings.
    let allowed = if run.setup.raises_records { ERRORS_IN_A_RAISE } else { 0 };
    if !run.has_faults() && report.server_errors.len() > allowed {
        return Err(format!("5xx without a fault: {:#?}", report.server_errors));
    }
    Ok((report, run.finish(&name).await?))
}

#[test]
fn histories_are_valid_while_versions_move() {
    let mut total = Report::default();
    for report in check_seeds(220, Setup::default(), scenario) {
        total.add(report);
    }

    println!("{total}");
    assert_eq!(total.verify(40), Ok(()));
}

#[test]
fn histories_are_valid_while_records_get_more_replicas() {
    let setup = Setup { raises_records: true, ..Setup::default() };
    let results = check_seeds(110, setup, async |run| {
        let (report, moves) = scenario(run).await?;
        Ok(((report, blocks::record_replicas(&run.plane.world)), moves))
    });

    // A ring grows only while no node is down or backfilling, which some runs never see.
    let runs = results.len();
    let grown = results.iter().filter(|(_, replicas)| *replicas > 3).count();
    let mut total = Report::default();
    for (report, _) in results {
        total.add(report);
    }

    println!("{total}\nthe records have grown in {grown} of {runs} runs");
    assert_eq!(total.verify(40), Ok(()));
    assert!(runs == 1 || 2 * grown >= runs, "the records have hardly ever grown");
}

#[test]
fn a_seed_repeats_its_moves_exactly() {
    assert_eq!(simulate(1, Setup::default(), scenario), simulate(1, Setup::default(), scenario));
}
