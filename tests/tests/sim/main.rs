//! The store's coordination, simulated: real coordinators over nodes in memory, under a clock, a network and
//! disks of which everything is decided by a seed.
//!
//! `SIM_SEEDS=a..b` runs other seeds than those that CI does.

mod containers;
mod damage;
mod history;
mod link;
mod maps;
mod plane;
mod reaper;
mod records;
mod regions;
mod scripted;
mod shards;
mod tolerance;
mod world;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use history::History;
use kodiak_proxy::store::Weakness;
use kodiak_storage_api::PolicyIndex;
use kodiak_storage_api::memory::Faults;
use kodiak_tests::scaled;
use plane::{Mistake, Moved};
use tokio::time::timeout;
use world::{Mutation, Shape, World};

const CLIENTS: usize = 4;
const OPERATIONS: usize = 14;
/// Simulated time in which a run must come to its end.
const LIMIT: Duration = Duration::from_secs(3600);

/// One run: its number, and what was wrong.
fn run(seed: u64, mutation: Mutation) -> (u64, Result<(), String>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("a runtime").block_on(async {
        // Of five nodes, a container's replicas are not those of its objects.
        let nodes = if seed % 3 == 2 { 5 } else { 3 };
        let world = World::new(seed, nodes, mutation);
        let made = world.proxy().create_container("a", "c", PolicyIndex(0), Vec::new()).await;
        made.expect("a container");
        // The last replicas get it in the background.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let history = History::new(world.clone());
        let storm = tokio::spawn(world.clone().storm());
        let clients: Vec<_> =
            (0..CLIENTS).map(|_| tokio::spawn(history.clone().client(OPERATIONS))).collect();
        let all = async {
            for client in clients {
                client.await.map_err(|broken| broken.to_string())?;
            }
            world.heal().await;
            storm.await.map_err(|broken| broken.to_string())?;
            history.settle().await
        };
        let settled = timeout(LIMIT, all).await.unwrap_or_else(|_| Err("it does not end".into()));
        world.close();
        let (hash, checked) = history.check();
        (hash, checked.and(settled))
    })
}

fn seeds(default: Range<u64>) -> Range<u64> {
    let Ok(text) = std::env::var("SIM_SEEDS") else { return default.start..scaled(default.end) };
    let (from, to) = text.split_once("..").expect("SIM_SEEDS=a..b");
    from.parse().expect("a number")..to.parse().expect("a number")
}

#[test]
fn objects_are_linearizable_whatever_fails() {
    for seed in seeds(0..2000) {
        let (_, checked) = run(seed, Mutation::default());
        if let Err(wrong) = checked {
            panic!("seed {seed}: {wrong}\nrun it alone with SIM_SEEDS={seed}..{}", seed + 1);
        }
    }
}

#[test]
fn a_seed_repeats_a_run_exactly() {
    for seed in 0..5 {
        assert_eq!(run(seed, Mutation::default()), run(seed, Mutation::default()), "seed {seed}");
    }
    assert_ne!(run(1, Mutation::default()).0, run(2, Mutation::default()).0);
}

/// One run of a simulation that ends by itself.
fn run_to_end<T, F>(
    seed: u64,
    mutation: Mutation,
    simulation: impl FnOnce(Arc<World>) -> F,
) -> Result<T, String>
where
    F: Future<Output = Result<T, String>>,
{
    let nodes = if seed % 3 == 2 { 5 } else { 3 };
    let shape = Shape { nodes, regions: 1, machines: false, max_upload: None };
    run_in(seed, mutation, shape, simulation)
}

fn run_in<T, F>(
    seed: u64,
    mutation: Mutation,
    shape: Shape,
    simulation: impl FnOnce(Arc<World>) -> F,
) -> Result<T, String>
where
    F: Future<Output = Result<T, String>>,
{
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("a runtime").block_on(async {
        let world = World::of_shape(seed, mutation, shape);
        let run = timeout(LIMIT, simulation(world.clone())).await;
        world.close();
        run.unwrap_or_else(|_| Err("it does not end".into()))
    })
}

/// Containers that are deleted while they are written to, and perhaps split.
fn run_containers(seed: u64, mutation: Mutation, splits: bool) -> Result<(), String> {
    run_to_end(seed, mutation, |world| containers::run(world, splits))
}

/// A container whose headers are changed.
fn run_records(seed: u64, mutation: Mutation) -> Result<(), String> {
    run_to_end(seed, mutation, records::run)
}

#[test]
fn every_proxy_goes_by_a_change_of_a_container_once_it_is_acknowledged() {
    for seed in seeds(0..1000) {
        if let Err(wrong) = run_records(seed, Mutation::default()) {
            panic!("seed {seed}: {wrong}\nrun it alone with SIM_SEEDS={seed}..{}", seed + 1);
        }
    }
}

#[test]
fn mistakes_with_records_are_noticed() {
    for store in [Weakness::ShortLeases, Weakness::LostChanges] {
        let mutation = Mutation { store, ..Mutation::default() };
        let caught = (0..2000).find(|seed| run_records(*seed, mutation).is_err());
        println!("{mutation:?}: seed {caught:?}");
        assert!(caught.is_some(), "{mutation:?}");
    }
}

#[test]
fn a_container_is_deleted_only_with_nothing_in_it() {
    for seed in seeds(0..1000) {
        if let Err(wrong) = run_containers(seed, Mutation::default(), false) {
            panic!("seed {seed}: {wrong}\nrun it alone with SIM_SEEDS={seed}..{}", seed + 1);
        }
    }
}

#[test]
fn a_container_whose_listing_is_split_is_deleted_only_with_nothing_in_it() {
    for seed in seeds(0..1000) {
        if let Err(wrong) = run_containers(seed, Mutation::default(), true) {
            panic!("seed {seed}: {wrong}\nrun it alone with SIM_SEEDS={seed}..{}", seed + 1);
        }
    }
}

/// One run of a listing that is split: in how many directories it is at the end, and how often some were merged.
fn run_shards(seed: u64, mutation: Mutation) -> Result<(usize, usize), String> {
    run_to_end(seed, mutation, shards::run)
}

#[test]
fn a_listing_that_is_split_shows_every_acknowledged_write() {
    let (mut parts, mut merges) = (0, 0);
    let seeds = seeds(0..1000);
    let runs = seeds.end - seeds.start;
    for seed in seeds {
        match run_shards(seed, Mutation::default()) {
            Ok((found, merged)) => (parts, merges) = (parts + found as u64, merges + merged as u64),
            Err(wrong) => panic!("seed {seed}: {wrong}\nrun it alone with SIM_SEEDS={seed}..{}", seed + 1),
        }
    }
    println!("{parts} parts and {merges} merges in {runs} runs");
    assert!(2 * parts > 3 * runs, "hardly anything was split: {parts} parts in {runs} runs");
    assert!(8 * merges > runs, "hardly anything was merged: {merges} merges in {runs} runs");
}

#[test]
fn a_page_of_a_listing_that_is_split_shows_what_there_is() {
    let mut parts = 0;
    let seeds = seeds(0..200);
    let runs = (seeds.end - seeds.start) as usize;
    for seed in seeds {
        let compared = run_to_end(seed, Mutation::default(), shards::compare);
        parts += compared.unwrap_or_else(|wrong| panic!("seed {seed}: {wrong}"));
    }
    assert!(parts > 3 * runs, "hardly anything was split: {parts} parts in {runs} runs");
}

#[test]
fn an_emptied_prefix_is_not_listed_by_stale_replicas() {
    for seed in seeds(0..200) {
        let compare = async |world| shards::compare_stale(world).await.map_err(|error| error.to_string());
        assert_eq!(run_to_end(seed, Mutation::default(), compare), Ok(()), "seed {seed}");
    }
}

#[test]
fn a_shard_map_is_kept_when_a_minority_has_its_container() {
    for replica in 0..3 {
        let split =
            async |world| shards::half_created(world, replica).await.map_err(|error| error.to_string());
        assert_eq!(run_to_end(0, Mutation::default(), split).map(|names| names.len()), Ok(6));
    }
}

#[test]
fn parts_of_a_listing_become_one_again() {
    for seed in seeds(0..60) {
        assert_eq!(run_to_end(seed, Mutation::default(), shards::shrink), Ok(()), "seed {seed}");
    }
}

#[test]
fn mistakes_in_splitting_are_noticed() {
    let unfenced = Faults { ignores_bounds: true, ..Faults::default() };
    let mistakes = [
        Mutation { node: unfenced, ..Mutation::default() },
        Mutation { store: Weakness::NoInstall, ..Mutation::default() },
        Mutation { store: Weakness::EarlyArrival, ..Mutation::default() },
    ];
    for mistake in mistakes {
        let caught = (0..2000).find(|seed| run_shards(*seed, mistake).is_err());
        println!("{mistake:?}: seed {caught:?}");
        assert!(caught.is_some(), "{mistake:?}");
    }
}

#[test]
fn a_replica_that_is_filled_makes_no_majority_for_a_proxy_that_does_not_know_of_a_split() {
    let run = |seed, mutation| run_to_end(seed, mutation, shards::stale);
    for seed in (0..60).filter(|seed| seed % 3 != 2) {
        assert_eq!(run(seed, Mutation::default()), Ok(()), "seed {seed}");
    }
    let mistake = Faults { vouches_unfilled: true, ..Faults::default() };
    assert!(run(0, Mutation { node: mistake, ..Mutation::default() }).is_err());
}

#[test]
fn a_deletion_that_counts_at_a_minority_is_noticed() {
    let mutation = Mutation { store: Weakness::MinorityDeletes, ..Mutation::default() };
    let caught = (0..2000).find(|seed| run_containers(*seed, mutation, false).is_err());
    println!("{mutation:?}: seed {caught:?}");
    assert!(caught.is_some());
}

/// One run of an account that is deleted, reaped and made again while it is written to.
fn run_reaper(seed: u64, mutation: Mutation) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("a runtime").block_on(async {
        let world = World::new(seed, if seed % 3 == 2 { 5 } else { 3 }, mutation);
        let run = timeout(LIMIT, reaper::run(world.clone())).await;
        world.close();
        run.unwrap_or_else(|_| Err("it does not end".into()))
    })
}

#[test]
fn a_reaper_takes_nothing_of_an_account_that_lives() {
    for seed in seeds(0..500) {
        if let Err(wrong) = run_reaper(seed, Mutation::default()) {
            panic!("seed {seed}: {wrong}\nrun it alone with SIM_SEEDS={seed}..{}", seed + 1);
        }
    }
}

#[test]
fn a_reaper_deletes_containers_that_are_split() {
    for seed in seeds(0..60) {
        assert_eq!(run_to_end(seed, Mutation::default(), reaper::split), Ok(()), "seed {seed}");
    }
}

/// One run of the whole plane.
fn run_plane(seed: u64, mutation: Mutation) -> (u64, Result<Moved, String>) {
    run_plane_of(3, seed, mutation)
}

fn run_plane_of(replicas: u16, seed: u64, mutation: Mutation) -> (u64, Result<Moved, String>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let run = async {
        let run = timeout(LIMIT, plane::run(seed, replicas, mutation)).await;
        run.unwrap_or_else(|_| (0, Err("it does not end".into())))
    };
    runtime.expect("a runtime").block_on(run)
}

#[test]
fn nothing_of_the_plane_is_lost_left_over_or_misplaced() {
    let seeds = seeds(0..300);
    let (mut runs, mut all) = (0, Moved::default());
    let has_moved = |all: Moved, runs| all.changes > runs && 4 * all.wiped > runs && all.fragments > runs;
    // Few runs end with fragments, so a small sample can fall short by chance. It then gets up to 90 more seeds.
    for seed in seeds.start..seeds.end + 90 {
        if seed >= seeds.end && has_moved(all, runs) {
            break;
        }
        runs += 1;
        match run_plane(seed, Mutation::default()).1 {
            Ok(Moved { changes, wiped, fragments }) => {
                all.changes += changes;
                all.wiped += wiped;
                all.fragments += fragments;
            }
            Err(wrong) => panic!("seed {seed}: {wrong}\nrun it alone with SIM_SEEDS={seed}..{}", seed + 1),
        }
    }
    println!("{all:?} in {runs} runs");
    assert!(has_moved(all, runs), "hardly anything has moved or was cut: {all:?} in {runs} runs");
}

#[test]
fn nothing_of_the_plane_is_lost_with_fewer_replicas() {
    let runs = seeds(0..100).flat_map(|seed| [(1, seed), (2, seed)]);
    let wrong = |(replicas, seed)| {
        let wrong = run_plane_of(replicas, seed, Mutation::default()).1.err()?;
        Some(format!("{replicas} replicas, SIM_SEEDS={seed}..{}: {wrong}", seed + 1))
    };
    let wrong: Vec<String> = runs.filter_map(wrong).collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn whoever_has_an_old_map_is_corrected_in_the_same_call() {
    // Of some hundred thousand calls one is told that nobody knows whether it was done: not of these.
    for seed in 0..scaled(200) {
        let shape = Shape { nodes: 5, regions: 1, machines: true, max_upload: None };
        let corrected = run_in(seed, Mutation::default(), shape, maps::correct);
        assert_eq!(corrected, Ok(()), "seed {seed}");
    }
}

#[test]
fn a_seed_repeats_a_run_of_the_plane_exactly() {
    for seed in 0..3 {
        let (first, again) = (run_plane(seed, Mutation::default()), run_plane(seed, Mutation::default()));
        assert_eq!(first, again, "seed {seed}");
    }
}

#[test]
fn mistakes_of_what_works_in_the_background_are_noticed() {
    let mistakes = [
        Mutation { plane: Mistake::ShortGrace, ..Mutation::default() },
        Mutation { plane: Mistake::EarlyHandBack, ..Mutation::default() },
        Mutation { store: Weakness::NoHeirs, ..Mutation::default() },
        Mutation { node: Faults { votes_unfilled: true, ..Faults::default() }, ..Mutation::default() },
    ];
    for mistake in mistakes {
        let caught = (0..2000).find(|seed| run_plane(*seed, mistake).1.is_err());
        println!("{mistake:?}: seed {caught:?}");
        assert!(caught.is_some(), "{mistake:?}");
    }
}

/// How many seeds it takes to notice a mistake.
fn caught(mutation: Mutation) -> Option<u64> {
    (0..2000).find(|seed| run(*seed, mutation).1.is_err())
}

#[test]
fn every_mistake_is_noticed() {
    let store = |store| Mutation { store, ..Mutation::default() };
    let node = |node| Mutation { node, ..Mutation::default() };
    let mistakes = [
        store(Weakness::SmallQuorum),
        store(Weakness::NoWriteBack),
        store(Weakness::NoFence),
        store(Weakness::NoPrepare),
        node(Faults { no_sync: true, ..Faults::default() }),
        node(Faults { takes_older: true, ..Faults::default() }),
        node(Faults { breaks_promises: true, ..Faults::default() }),
        node(Faults { forgets_promises: true, ..Faults::default() }),
    ];
    let missed: Vec<Mutation> = mistakes
        .into_iter()
        .filter(|mistake| match caught(*mistake) {
            Some(seed) => {
                println!("{mistake:?}: seed {seed}");
                false
            }
            None => true,
        })
        .collect();
    assert_eq!(missed, []);
}
