//! Tells the operator what a move changes: the replicas, the space, and what the bucket survives.

use std::collections::BTreeSet;

use bytesize::ByteSize;
use kodiak_ring::Ring;
use kodiak_storage_api::{Placement, Policy, PolicyIndex, Protection, Tolerance};

use super::{Move, PrepareMove, failures, listing_replicas, policy};
use crate::output::complain;
use crate::review::Review;
use crate::review::raise::stored_bytes;

fn weaker(mut one: Tolerance, other: Tolerance) -> Tolerance {
    one.disks = one.disks.min(other.disks);
    one.nodes = one.nodes.min(other.nodes);
    one
}

impl Move {
    pub(super) fn describe(&self, review: &Review, after: &Placement, needs: &PrepareMove) {
        Move::describe_replicas(&review.placement, after);
        self.describe_space(review, after, needs.rate);
        self.describe_tolerance(&review.placement, after, needs.target_is_unused);
        self.describe_other_disks(after);
    }

    fn describe_replicas(before: &Placement, after: &Placement) {
        let listings = listing_replicas(before);
        if listings < listing_replicas(after) {
            complain(format_args!(
                "Accounts and containers go from {listings} to {} replicas.",
                listing_replicas(after)
            ));
        }
        for ((_, old), (_, new)) in before.policies().zip(after.policies()) {
            let name = &old.name;
            let records = before.record_holder(old).record_replicas();
            let raised = after.record_holder(new).record_replicas();
            if old.protection == Protection::Replicated && old.ring.replicas() < new.ring.replicas() {
                complain(format_args!(
                    "{name} goes from {} to {} replicas, with all its objects.",
                    old.ring.replicas(),
                    new.ring.replicas()
                ));
            } else if records < raised {
                complain(format_args!(
                    "The records and small objects of {name} go from {records} to {raised} replicas."
                ));
            }
        }
    }

    fn describe_space(&self, review: &Review, after: &Placement, rate: Option<u64>) {
        let (now, raised) = review.total_bytes(after);
        let content: u64 = self.leaving.iter().map(|(_, bytes)| bytes).sum();
        if content == 0 && raised == now {
            return;
        }
        let stored = |policy: &Policy, bytes| stored_bytes(policy, bytes).into_values().sum::<u64>();
        let written = stored(policy(after, self.to), content);
        let freed: u64 = self.sources(after).into_iter().map(|(policy, bytes)| stored(policy, bytes)).sum();
        let end = (raised + written).saturating_sub(freed);

        // What moves while the old copies wait to be freed is stored twice.
        let storage = &review.settings.storage;
        let wait = if review.settings.cluster.folder.is_some() { storage.repair.free_after } else { 0 };
        let doubled = rate.unwrap_or(storage.repair.rate).saturating_mul(wait + storage.compaction_interval);
        let share = |bytes: u64| (bytes as f64 * doubled.min(content) as f64 / content.max(1) as f64) as u64;
        let peak = (raised + share(written)).max(end + share(freed));

        complain(format_args!(
            "All disks together hold about {} now, up to {} during the move, and {} after it.",
            ByteSize(now),
            ByteSize(peak),
            ByteSize(end)
        ));
    }

    fn describe_tolerance(&self, before: &Placement, after: &Placement, target_is_unused: bool) {
        // No more than `kodiak status` says of each policy, although a bucket with more record replicas may survive more.
        let reported = |placement: &Placement, blocks: PolicyIndex| {
            weaker(self.survives(placement, blocks), placement.tolerance(policy(placement, blocks)))
        };
        let used = self.leaving.iter().map(|(index, _)| index).chain(&self.segments);
        let first = self.leaving.first().filter(|_| target_is_unused).map_or(self.to, |(index, _)| *index);
        let now = used.map(|index| reported(before, *index)).fold(reported(before, first), weaker);
        let later =
            self.segments.iter().map(|index| reported(after, *index)).fold(reported(after, self.to), weaker);
        let reason =
            if later == reported(after, self.to) { "" } else { ", until its segments have moved too" };
        complain(format_args!(
            "The bucket now survives {}. After the move it survives {}{reason}.",
            failures(now),
            failures(later)
        ));
    }

    fn describe_other_disks(&self, after: &Placement) {
        let Some(class) = policy(after, self.to).ring.classes().limit() else { return };
        let records = policy(after, self.records);
        let disks =
            |ring: &Ring| ring.classes().limit().map_or("all disks".into(), |it| format!("the {it} disks"));
        let is_elsewhere = |ring: &&Ring| ring.classes().limit() != Some(class);

        let own = &after.record_holder(records).ring;
        if is_elsewhere(&own) {
            complain(format_args!(
                "Its records and small objects stay in {}, so every read still depends on {}. To leave those, copy the \
                 objects to a bucket that was created in {}.",
                records.name,
                disks(own),
                policy(after, self.to).name
            ));
        }
        let shared = [&after.containers, &after.record_holder(&after.objects[0]).ring];
        for other in BTreeSet::from_iter(shared.into_iter().filter(is_elsewhere).map(disks)) {
            if other != disks(own) {
                complain(format_args!("Like every bucket, it also depends on the metadata on {other}."));
            }
        }
    }
}
