//! The S3 and Swift workload of [`kodiak_tests::workload`], sent to all nodes of a real cluster.
//!
//! `HISTORY_OPERATIONS`, `HISTORY_FAULTS` (such as `kills,pauses`), `HISTORY_BUCKETS` and `HISTORY_SEED` change the
//! long run.

mod disks;
mod network;
mod nodes;
mod prediction;

use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Error, Result, anyhow, ensure};
use futures_util::future::try_join_all;
use kodiak_tests::workload::{BUCKETS, Bucket, ERASURE_POLICY, Mover, Report, Round, Session, Size};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;

use network::Network;
use nodes::{Layout, NODES, Nodes, REPLICATED};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Faults {
    None,
    Kills,
    Pauses,
    Partitions,
    HungDisks,
    LostDisks,
    NewDisk,
    NewNode,
    /// An outage, and then the failure that `kodiak status` allows.
    Predictions,
}

/// Disturbs one node at a time until the sender of `stop` is dropped. Returns the number of faults.
fn inject(nodes: &mut Nodes, faults: Faults, seed: u64, stop: &Receiver<()>) -> Result<u32> {
    let mut random = StdRng::seed_from_u64(seed);
    let wait = |millis| stop.recv_timeout(Duration::from_millis(millis)) == Err(RecvTimeoutError::Timeout);
    let mut count = 0;
    while faults != Faults::None && wait(random.random_range(300..2000)) {
        let (node, duration) = (random.random_range(0..nodes.count()), random.random_range(200..4000));
        let device = format!("d{}", random.random_range(1..=nodes.layout.devices));
        match faults {
            Faults::None => {}
            Faults::HungDisks => nodes.hang_disk(node, &device, || _ = wait(3 * duration))?,
            Faults::LostDisks => nodes.lose_disk(node, &device, || _ = wait(duration))?,
            Faults::NewDisk => return nodes.add_disk(node, &format!("added{seed}")).map(|()| 1),
            Faults::NewNode => return nodes.add_node().and_then(|()| nodes.wait_until_settled()).map(|()| 1),
            Faults::Predictions => nodes.check_prediction(node, &mut random)?,
            Faults::Kills => {
                nodes.signal(node, Signal::KILL)?;
                wait(duration / 4);
                nodes.restart(node)?;
            }
            Faults::Pauses => {
                nodes.signal(node, Signal::STOP)?;
                wait(duration);
                nodes.signal(node, Signal::CONT)?;
            }
            Faults::Partitions => {
                // The node loses one peer or both.
                let peers = (1..=random.random_range(1..NODES)).map(|step| (node + step) % NODES);
                let network = nodes.network.as_ref().context("partitions need namespaces")?;
                peers.clone().try_for_each(|peer| network.set_cut(node, peer, true))?;
                wait(duration);
                peers.into_iter().try_for_each(|peer| network.set_cut(node, peer, false))?;
            }
        }
        count += 1;
    }
    ensure!(faults != Faults::Predictions || count > 0, "the round ended before any prediction was tested");
    Ok(count)
}

struct Run {
    nodes: Nodes,
    buckets: Vec<Bucket>,
    size: Size,
    /// The versions that have moved, if the buckets keep moving between two policies.
    moved: Option<u64>,
}

impl Run {
    fn new(nodes: Nodes, buckets: Vec<Bucket>, size: Size) -> Run {
        Run { nodes, buckets, size, moved: None }
    }

    fn moving(self) -> Run {
        Run { buckets: self.buckets.into_iter().map(Bucket::moving).collect(), moved: Some(0), ..self }
    }

    fn round(&mut self, runtime: &tokio::runtime::Runtime, faults: Faults, seed: u64) -> Result<Report> {
        let (begun, connections) = (Instant::now(), self.nodes.connections.clone());
        let (user, key) = connections.user_and_key();
        let log_in =
            || runtime.block_on(Session::log_in(connections.clone(), &user, &key)).map_err(Error::msg);
        let session = log_in()?;
        let mover = Mover::new(log_in()?);
        let round =
            runtime.block_on(Round::prepare(&session, &self.buckets, self.size, seed)).map_err(Error::msg)?;
        let moving = if self.moved.is_some() { round.bucket_names() } else { Vec::new() };
        let count = std::thread::scope(|scope| {
            let ((running, stop), nodes) = (channel(), &mut self.nodes);
            let injector = scope.spawn(move || inject(nodes, faults, seed, &stop));
            runtime.block_on(async {
                tokio::select! {
                    () = round.run() => {}
                    () = mover.keep_moving(&moving), if !moving.is_empty() => {}
                }
            });
            drop(running);
            injector.join().map_err(|_| anyhow!("the fault injector panicked"))?
        })?;
        // The final reads then find every version in its new blocks.
        let finished = moving.iter().map(|bucket| mover.finish(bucket, ERASURE_POLICY));
        runtime.block_on(try_join_all(finished)).map_err(Error::msg)?;
        if let Some(moved) = &mut self.moved {
            *moved += mover.moved();
        }

        let report = runtime.block_on(round.finish()).map_err(Error::msg)?;
        self.nodes.check_running()?;
        println!("round {seed}, {count} faults ({faults:?}), {:.0?}: {report}", begun.elapsed());
        Ok(report)
    }

    /// Runs a round with each kind of fault in turn, until enough operations are checked or a guarantee is broken.
    fn check(mut self, faults: &[Faults], operations: u64, first_seed: u64) -> Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let mut total = Report::default();
        for (number, kind) in faults.iter().cycle().enumerate() {
            let report = self.round(&runtime, *kind, first_seed + number as u64)?;
            report.verify(if *kind == Faults::None { 5 } else { 40 }).map_err(Error::msg)?;
            // After a fault, a node may still be catching up.
            let is_undisturbed = faults.iter().take(number + 1).all(|kind| *kind == Faults::None);
            ensure!(
                !is_undisturbed || report.server_errors.is_empty(),
                "5xx without a fault: {:#?}",
                report.server_errors
            );
            total.add(report);
            if number + 1 >= faults.len() && total.checked() >= operations {
                break;
            }
        }
        println!("total: {total}");
        if let Some(moved) = self.moved {
            println!("{moved} versions moved with their buckets while the clients ran");
            ensure!(moved > 0, "nothing has moved");
        }
        Ok(())
    }
}

/// The items that an environment variable names, or all of them.
fn selected<T: Copy>(variable: &str, all: &[T], name: impl Fn(&T) -> String) -> Result<Vec<T>> {
    let Ok(names) = std::env::var(variable) else { return Ok(all.to_vec()) };
    let find = |wanted: &str| all.iter().find(|item| name(item).eq_ignore_ascii_case(wanted)).copied();
    names
        .split(',')
        .map(|wanted| find(wanted).with_context(|| format!("{variable}: unknown name {wanted}")))
        .collect()
}

fn number(variable: &str, default: u64) -> Result<u64> {
    std::env::var(variable).map_or(Ok(default), |text| text.parse().context(variable.to_owned()))
}

#[test]
fn histories_through_three_nodes_are_valid() -> Result<()> {
    let size = Size { lanes: 1, keys: 1, large_objects: true };
    let run = Run::new(Nodes::start(REPLICATED, None)?, BUCKETS.to_vec(), size);
    run.check(&[Faults::None, Faults::Kills, Faults::Pauses], 0, 0)
}

#[test]
#[ignore = "takes minutes and needs network namespaces: make histories"]
fn long_histories_are_valid_under_every_fault() -> Result<()> {
    let all = [Faults::None, Faults::Kills, Faults::Pauses, Faults::Partitions, Faults::Predictions];
    let faults = selected("HISTORY_FAULTS", &all, |faults| format!("{faults:?}"))?;
    let buckets = selected("HISTORY_BUCKETS", &BUCKETS, |bucket| bucket.name.to_owned())?;
    let (operations, seed) = (number("HISTORY_OPERATIONS", 100_000)?, number("HISTORY_SEED", 0)?);
    let size = Size { lanes: 22_usize.div_ceil(buckets.len()), keys: 4, large_objects: true };
    Run::new(Nodes::start(REPLICATED, Some(Network::create(NODES)?))?, buckets, size)
        .check(&faults, operations, seed)
}

#[test]
#[ignore = "takes minutes and needs network namespaces: make histories"]
fn histories_are_valid_while_buckets_move() -> Result<()> {
    let all = [Faults::None, Faults::Kills, Faults::Pauses, Faults::Partitions];
    let faults = selected("HISTORY_FAULTS", &all, |faults| format!("{faults:?}"))?;
    let buckets = selected("HISTORY_BUCKETS", &BUCKETS, |bucket| bucket.name.to_owned())?;
    let operations = number("HISTORY_OPERATIONS", 10_000)?;
    let size = Size { lanes: 1, keys: 3, large_objects: true };

    let nodes = Nodes::start(REPLICATED, Some(Network::create(NODES)?))?;
    Run::new(nodes, buckets, size).moving().check(&faults, operations, number("HISTORY_SEED", 0)?)
}

fn check_erasure(nodes: usize, devices: usize, more: &[Faults]) -> Result<()> {
    let nodes = Nodes::start(Layout { nodes, devices, erasure: Some("4+2") }, None)?;
    let faults = [&[Faults::HungDisks, Faults::LostDisks, Faults::NewDisk], more].concat();
    let size = Size { lanes: 1, keys: 3, large_objects: true };
    Run::new(nodes, BUCKETS.to_vec(), size).check(&faults, 0, number("HISTORY_SEED", 0)?)
}

#[test]
#[ignore = "takes minutes: make histories"]
fn erasure_on_one_node_with_six_disks_that_grows_to_three() -> Result<()> {
    check_erasure(1, 6, &[Faults::NewNode, Faults::NewNode, Faults::Kills])
}

#[test]
#[ignore = "takes minutes: make histories"]
fn erasure_on_three_nodes_with_four_disks() -> Result<()> {
    check_erasure(3, 4, &[Faults::Kills, Faults::Pauses, Faults::Predictions])
}
