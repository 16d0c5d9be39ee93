use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use proptest::prelude::*;

use super::*;

fn poll<F: Future>(future: &mut Pin<Box<F>>) -> Poll<F::Output> {
    future.as_mut().poll(&mut Context::from_waker(Waker::noop()))
}

#[test]
fn shares_follow_the_levels_and_the_costs() {
    let mut queue = FairQueue::default();
    for bucket in 0..10_000 {
        queue.push(Flow::new("a", "key 1", bucket), 0, 10);
        queue.push(Flow::new("a", "key 2", 0), 1, 100);
        queue.push(Flow::new("b", "key 3", 0), 2, 30);
    }

    let mut served = [0u32; 3];
    while served.iter().sum::<u32>() < 40_000 {
        let (caller, cost) = queue.pop().unwrap();
        served[caller] += cost;
    }
    for (served, share) in served.into_iter().zip([10_000, 10_000, 20_000]) {
        assert!(served.abs_diff(share) <= 200, "{served} instead of {share}");
    }
}

#[test]
fn a_stream_of_new_flows_starves_no_flow_and_leaves_nothing_behind() {
    let mut queue = FairQueue::default();
    queue.push(Flow::default(), "old", 100);
    let mut order = Vec::new();
    for name in 0..1000 {
        queue.push(Flow::new(name, 0, 0), "new", 0);
        order.push(queue.pop().unwrap().0);
    }
    assert!(order[..102].contains(&"old"));
    assert!(queue.count_nodes() < 40);
}

#[test]
fn versions_and_parts_belong_to_their_bucket() {
    let bucket = Flow::of_bucket("a", "b", ());
    assert_eq!(Flow::of_bucket("\0parts\0a", "b", ()), bucket);
    assert_eq!(Flow::of_bucket("a", "\0versions\0b", ()), bucket);
    assert_ne!(Flow::of_bucket("\0a", "b", ()), bucket);
}

#[test]
fn a_permit_passes_a_flood_and_cancelled_waiters() {
    let (semaphore, busy) = (FairSemaphore::new(1), Flow::new("busy", 0, 0));
    let held = semaphore.try_acquire().unwrap();
    let mut flood: Vec<_> = (0..50_000).map(|_| Box::pin(semaphore.acquire(busy))).collect();
    assert!(flood.iter_mut().all(|waiter| poll(waiter).is_pending()));
    let mut quiet = Box::pin(semaphore.acquire(Flow::default()));
    assert!(poll(&mut quiet).is_pending());

    drop(held);
    drop(flood.remove(0));
    let granted = poll(&mut quiet);
    assert!(granted.is_ready() && semaphore.try_acquire().is_none());
    drop(flood);
    drop(granted);
    assert_eq!(semaphore.available_permits(), 1);
}

proptest! {
    #[test]
    fn each_flow_gets_all_its_items_back_in_order(
        steps in prop::collection::vec((0..20u8, 0..3u8, 0..1000u32, any::<bool>()), 0..100),
    ) {
        let (mut queue, mut pushed, mut popped) = (FairQueue::default(), Vec::new(), Vec::new());
        for (number, (account, bucket, cost, pops)) in steps.into_iter().enumerate() {
            let item = ((account, bucket), number);
            queue.push(Flow::new(account, 0, bucket), item, cost);
            pushed.push(item);
            if pops {
                popped.push(queue.pop().unwrap().0);
            }
        }
        popped.extend(std::iter::from_fn(|| Some(queue.pop()?.0)));
        pushed.sort_by_key(|(flow, _)| *flow);
        popped.sort_by_key(|(flow, _)| *flow);
        prop_assert_eq!(pushed, popped);
    }
}
