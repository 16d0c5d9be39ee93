//! Makes a bucket's records, its listing and the store's own data as safe as the policy that its blocks move to.

mod describe;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use kodiak_storage_api::{Placement, Policy, PolicyIndex, Protection, Tolerance};

use super::{records, replicas};
use crate::command::{Command, Context, Effect, Outcome};
use crate::local::{self, Contents, Request};
use crate::output::redirect::pause;
use crate::progress::Progress;
use crate::review::Review;
use crate::review::raise::{Raise, moved_bytes};
use crate::text::count;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A poll reads every partition's digest, so a slow one is followed by a pause this many times as long.
const PAUSE_FACTOR: u32 = 2;

/// The first step of `kodiak bucket move`: check the move, and raise the replicas that it needs.
#[derive(Args, Debug)]
pub struct PrepareMove {
    /// The bucket's own policy, which keeps its records.
    #[arg(long)]
    record_policy: String,
    /// The policy that its blocks move to.
    #[arg(long)]
    to: String,
    /// The content bytes that leave a policy, as POLICY=BYTES. Repeatable.
    #[arg(long, value_parser = parse_leaving)]
    leaving: Vec<(String, u64)>,
    /// The part of those bytes that is stored in records so far.
    #[arg(long, default_value_t = 0)]
    from_records: u64,
    /// No object is in the new policy yet.
    #[arg(long)]
    target_is_unused: bool,
    /// A policy with segments of the bucket's large objects, which do not move. Repeatable.
    #[arg(long)]
    segments: Vec<String>,
    /// Bytes a second. Default: `storage.repair.rate`.
    #[arg(long)]
    rate: Option<u64>,
    /// Only check, and say what would change.
    #[arg(long)]
    dry_run: bool,
    /// Skip the checks of free space.
    #[arg(long)]
    force: bool,
}

fn parse_leaving(text: &str) -> Result<(String, u64)> {
    let (policy, bytes) = text.rsplit_once('=').context("expected POLICY=BYTES")?;
    Ok((policy.to_owned(), bytes.parse()?))
}

impl Command for PrepareMove {
    const NAME: &'static str = "bucket prepare-move";

    fn effect(&self) -> Effect {
        if self.dry_run { Effect::Reads } else { Effect::MovesData }
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        prepare_move(context.folder(), &self).map(Outcome::from)
    }
}

/// [`PrepareMove`], with the policies found.
struct Move {
    records: PolicyIndex,
    to: PolicyIndex,
    /// Without `to`, and without the policies that nothing leaves.
    leaving: Vec<(PolicyIndex, u64)>,
    /// The bytes of `leaving` that are stored in the records.
    from_records: u64,
    /// The policies that hold segments of its large objects.
    segments: Vec<PolicyIndex>,
    /// The policies whose records the bucket depends on: its own, and those with internal data.
    depends_on: Vec<PolicyIndex>,
    raise: Raise,
}

/// Checks the move, says what it changes, and unless it is a dry run raises the replicas that it needs. Returns once
/// they are backfilled. It can be repeated after an interruption.
///
/// It writes only to standard error, because the caller's standard output may be JSON.
fn prepare_move(folder: &Path, needs: &PrepareMove) -> Result<()> {
    let review = Review::gather(folder)?;
    let plan = Move::plan(&review, needs)?;
    if let Err(error) = review.check_upgraded().and_then(|()| review.check_devices_work()) {
        // A move away from a failed disk's policy must be possible. Without every device, the space is unknown.
        return match (plan.adds_replicas(&review.placement), needs.force) {
            (true, _) => Err(error),
            (false, true) => Ok(()),
            (false, false) => {
                Err(error.context("cannot check whether the bucket fits (--force skips this check)"))
            }
        };
    }

    let after = plan.forecast(&review)?;
    plan.check_tolerance(&after)?;
    if !needs.force {
        plan.check_space(&review, &after).context("cannot move the bucket (--force skips this check)")?;
    }

    plan.describe(&review, &after, needs);
    if needs.dry_run {
        return Ok(());
    }
    plan.raise(folder, &review.placement)?;
    plan.wait(folder)
}

fn policy(placement: &Placement, index: PolicyIndex) -> &Policy {
    &placement.objects[usize::from(index.0)]
}

fn listing_replicas(placement: &Placement) -> usize {
    placement.accounts.replicas().min(placement.containers.replicas())
}

/// Such as `the loss of any 2 disks or any 1 node`.
fn failures(tolerance: Tolerance) -> String {
    match (tolerance.disks, tolerance.nodes) {
        (0, _) => "no failure".to_owned(),
        (disks, 0) => format!("the loss of any {}", count(disks, "disk")),
        (disks, nodes) => format!("the loss of any {} or any {}", count(disks, "disk"), count(nodes, "node")),
    }
}

impl Move {
    fn plan(review: &Review, needs: &PrepareMove) -> Result<Move> {
        let placement = &review.placement;
        let (records, _) = records::find(placement, &needs.record_policy)?;
        let (to, target) = records::find(placement, &needs.to)?;
        if let Protection::Erasure(code) = target.protection {
            ensure!(
                target.ring.replicas() == code.fragments(),
                "policy {} needs {} devices before it stores blocks. Add nodes or devices",
                target.name,
                code.fragments()
            );
        }

        let mut leaving = Vec::new();
        for (name, bytes) in &needs.leaving {
            let (index, _) = records::find(placement, name)?;
            leaving.extend((index != to && *bytes > 0).then_some((index, *bytes)));
        }

        let contents: Contents =
            local::ask(&review.settings, &Request::Contents)?.context(local::NOT_RUNNING)?;
        let internal = contents.internal_policies;
        let all = placement.policies().map(|(index, _)| index);
        let depends_on =
            all.filter(|index| *index == records || internal.contains(&index.0.into())).collect();
        let raise = review.plan_raise(target, &internal, records);
        let segments =
            needs.segments.iter().map(|name| Ok(records::find(placement, name)?.0)).collect::<Result<_>>()?;
        Ok(Move { records, to, leaving, from_records: needs.from_records, segments, depends_on, raise })
    }

    fn adds_replicas(&self, placement: &Placement) -> bool {
        let Raise { replicas, whole, records } = &self.raise;
        listing_replicas(placement) < usize::from(*replicas) || !whole.is_empty() || !records.is_empty()
    }

    /// The rings once the replicas are raised.
    fn forecast(&self, review: &Review) -> Result<Placement> {
        let replicas = usize::from(self.raise.replicas);
        if !self.raise.whole.is_empty() || !self.raise.records.is_empty() {
            records::check_losses(&review.nodes)?;
        }
        review.check_record_devices(&self.depends_on, replicas).with_context(|| {
            let name = &policy(&review.placement, self.to).name;
            format!("the bucket's metadata cannot be made as safe as policy {name}")
        })?;

        let after = review.forecast_raise(&self.raise)?;
        let records = self.depends_on.iter().map(|index| after.record_holder(policy(&after, *index)));
        let fewest = records.map(Policy::record_replicas).fold(listing_replicas(&after), usize::min);
        ensure!(
            fewest >= replicas,
            "the bucket's metadata needs {replicas} replicas, but would get only {fewest}. Start or remove the nodes \
             that have joined: see `kodiak cluster watch`"
        );
        Ok(after)
    }

    /// What the bucket survives with all its blocks in `blocks`.
    fn survives(&self, placement: &Placement, blocks: PolicyIndex) -> Tolerance {
        placement.tolerance_across(policy(placement, self.records), policy(placement, blocks))
    }

    fn check_tolerance(&self, placement: &Placement) -> Result<()> {
        let target = policy(placement, self.to);
        let promised = placement.tolerance(target);
        let survives = self.survives(placement, self.to);
        ensure!(
            survives.disks >= promised.disks && survives.nodes >= promised.nodes,
            "policy {} survives {}, but the bucket would survive {}, because its records stay in {}. Spread the \
             devices of that policy over more nodes",
            target.name,
            failures(promised),
            failures(survives),
            policy(placement, self.records).name
        );
        Ok(())
    }

    /// The further replicas come first, so nothing that the move frees makes space for them.
    fn check_space(&self, review: &Review, after: &Placement) -> Result<()> {
        if !self.leaving.is_empty() {
            review.check_accepts_blocks(policy(after, self.to))?;
        }

        let mut incoming = review.incoming_with_backfills(after);
        for (device, bytes) in moved_bytes(&self.sources(after), policy(after, self.to)) {
            let sum = incoming.entry(device).or_default();
            *sum = sum.saturating_add(bytes);
        }
        review.check_copy_fits(&incoming)
    }

    /// The content bytes that leave each ring.
    fn sources<'p>(&self, placement: &'p Placement) -> Vec<(&'p Policy, u64)> {
        let blocks = |(index, bytes): &(PolicyIndex, u64)| {
            let inline = if *index == self.records { self.from_records } else { 0 };
            (policy(placement, *index), bytes.saturating_sub(inline))
        };
        let records = placement.record_holder(policy(placement, self.records));
        self.leaving.iter().map(blocks).chain([(records, self.from_records)]).collect()
    }

    fn raise(&self, folder: &Path, placement: &Placement) -> Result<()> {
        if listing_replicas(placement) < self.raise.replicas.into() || !self.raise.records.is_empty() {
            records::raise(folder, self.raise.record_count(placement))?;
        }
        self.raise.replica_count(placement).map_or(Ok(()), |count| replicas::request(folder, count))
    }

    /// Waits for the backfill, and for those of a cluster's moves that spread the replicas over its nodes.
    fn wait(&self, folder: &Path) -> Result<()> {
        let progress = Progress::new("Partition moves", 0);
        let mut total = 0;
        let mut reported = Vec::new();
        loop {
            let polled = Instant::now();
            let review = Review::gather(folder)?;
            let tolerance = self.check_tolerance(&review.placement);
            let deferred = if tolerance.is_ok() { 0 } else { review.deferred_moves()? };
            let remaining = review.lacking_replicas(&self.depends_on, self.raise.replicas.into()) + deferred;
            if remaining == 0 {
                if total > 0 {
                    progress.finish();
                }
                return tolerance;
            }

            total = remaining.max(total);
            progress.set(total - remaining, total);
            let obstacles = review.obstacles();
            for why in obstacles.iter().filter(|why| !reported.contains(*why)) {
                progress.note(&format!("Waiting: {why}"));
            }
            reported = obstacles;
            pause(POLL_INTERVAL.max(polled.elapsed() * PAUSE_FACTOR))?;
        }
    }
}
