//! Under a paused clock every poll has the same cost, so these tests count polls.

use std::future::poll_fn;
use std::net::Ipv4Addr;
use std::pin::pin;
use std::task::Poll;

use futures_util::FutureExt;
use tokio::task::{JoinSet, yield_now};

use super::task::POLLS;
use super::*;

const PEER: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Wakes itself until it has been polled this many times.
fn work(mut polls: usize) -> impl Future<Output = ()> {
    poll_fn(move |context| {
        context.waker().wake_by_ref();
        polls -= 1;
        if polls == 0 { Poll::Ready(()) } else { Poll::Pending }
    })
}

#[derive(Default)]
struct Counts {
    served: AtomicUsize,
    refused: AtomicUsize,
}

impl Counts {
    fn served(&self) -> usize {
        self.served.load(Ordering::Relaxed)
    }

    async fn wait_for_more(&self, requests: usize) {
        let goal = self.served() + requests;
        while self.served() < goal {
            yield_now().await;
        }
    }
}

struct Server {
    scheduler: Arc<Scheduler>,
    connections: JoinSet<()>,
}

impl Server {
    fn new() -> Server {
        Server { scheduler: Arc::new(Scheduler::with(|| true)), connections: JoinSet::new() }
    }

    fn connect(&mut self, connection: impl Future<Output = ()> + Send + 'static) -> tokio::task::AbortHandle {
        let scheduler = self.scheduler.clone();
        self.connections.spawn(async move { scheduler.run(PEER, pin!(connection)).await })
    }

    /// Starts connections that make one request in each turn.
    fn load(&mut self, account: &'static str, connections: usize) -> Arc<Counts> {
        let counts = Arc::new(Counts::default());
        for _ in 0..connections {
            let counts = counts.clone();
            self.connect(async move {
                loop {
                    let is_served = identify(account, "key", "bucket").is_ok();
                    let count = if is_served { &counts.served } else { &counts.refused };
                    count.fetch_add(1, Ordering::Relaxed);
                    work(POLLS + 1).await;
                }
            });
        }
        counts
    }
}

#[tokio::test(start_paused = true)]
async fn more_connections_buy_no_larger_share() {
    let mut server = Server::new();
    let (many, few) = (server.load("many", 2000), server.load("few", 200));
    many.wait_for_more(4000).await;

    let before = few.served();
    many.wait_for_more(4000).await;
    let served = few.served() - before;
    assert!((3600..4400).contains(&served), "{served}");
}

#[tokio::test(start_paused = true)]
async fn a_quiet_caller_does_not_wait_for_a_backlog() {
    let mut server = Server::new();
    let flood = server.load("flood", 2000);
    flood.wait_for_more(4000).await;

    let before = flood.served();
    server.load("quiet", 1).wait_for_more(10).await;
    assert!(flood.served() - before < 1000);
}

#[tokio::test(start_paused = true)]
async fn only_the_caller_with_a_long_wait_is_refused() {
    let mut server = Server::new();
    let flood = server.load("flood", 2000);
    flood.wait_for_more(4000).await;

    let quiet = server.load("quiet", 1);
    for _ in 0..100 {
        tokio::time::advance(MAX_WAIT / 10).await;
    }
    assert!(flood.refused.load(Ordering::Relaxed) > 0);
    assert!(quiet.served() > 0 && quiet.refused.load(Ordering::Relaxed) == 0);
}

#[tokio::test(start_paused = true)]
async fn a_lone_caller_gets_a_wider_window_that_is_still_bounded() {
    let mut passed = Vec::new();
    for scheduler in [Scheduler::with(|| true), Scheduler::with(|| false)] {
        let mut server = Server { scheduler: Arc::new(scheduler), connections: JoinSet::new() };
        let flood = server.load("flood", 2000);
        flood.wait_for_more(4000).await;

        let before = flood.served();
        server.load("quiet", 1).wait_for_more(10).await;
        passed.push(flood.served() - before);
    }
    assert!(passed[1] > 2 * passed[0] && passed[1] < 4000, "{passed:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn connections_that_wait_are_cancelled_or_panic_leave_the_window() {
    let mut server = Server::new();
    for number in 0..900 {
        let connection = server.connect(async move {
            for step in 0..20 {
                identify("account", &(number % 5).to_string(), "").ok();
                work(1 + (number + step) % 9).await;
                tokio::spawn(async {}).await.unwrap();
            }
            if number % 3 == 1 {
                std::panic::resume_unwind(Box::new(()));
            }
        });
        if number % 3 == 2 {
            connection.abort();
        }
    }

    let drained = async {
        while server.connections.join_next().await.is_some() {}
        while server.scheduler.queues[0].load() > 0 {
            yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), drained).await.unwrap();
}

#[tokio::test]
async fn a_future_that_wakes_itself_runs_on_but_cannot_starve_others() {
    let scheduler = Scheduler::new();
    assert!(scheduler.run(PEER, pin!(work(POLLS))).now_or_never().is_some());
    assert!(scheduler.run(PEER, pin!(work(POLLS + 1))).now_or_never().is_none());
    scheduler.run(PEER, pin!(work(1000))).await;
}
