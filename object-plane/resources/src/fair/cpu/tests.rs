//! Under a paused clock every poll has the same cost, so these tests count polls.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::task::{Context, Poll};

use futures_util::FutureExt;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::task::{JoinSet, yield_now};

use super::task::POLLS;
use super::*;

const PEER: Flow = Flow([0; 3]);
const MAX_WAIT: Duration = Duration::from_secs(5);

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
        Server { scheduler: Arc::new(Scheduler::new(|| true)), connections: JoinSet::new() }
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
                    let is_served = charge_to(Flow::new(account, "key", "bucket")).unwrap() <= MAX_WAIT;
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
    for scheduler in [Scheduler::new(|| true), Scheduler::new(|| false)] {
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
                charge_to(Flow::new("account", number % 5, ()));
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
    let scheduler = Scheduler::new(|| false);
    assert!(scheduler.run(PEER, pin!(work(POLLS))).now_or_never().is_some());
    assert!(scheduler.run(PEER, pin!(work(POLLS + 1))).now_or_never().is_none());
    scheduler.run(PEER, pin!(work(1000))).await;
}

#[tokio::test(start_paused = true)]
async fn a_quiet_caller_passes_requests_whose_long_poll_follows_short_ones() {
    let mut server = Server::new();
    let listings = Arc::new(Counts::default());
    for _ in 0..32 {
        let listings = listings.clone();
        server.connect(async move {
            charge_to(Flow::new("flood", (), ()));
            loop {
                for _ in 0..3 {
                    tokio::spawn(async {}).await.unwrap();
                }
                tokio::time::advance(Duration::from_millis(1)).now_or_never();
                listings.served.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    listings.wait_for_more(100).await;

    let quiet = server.load("quiet", 1);
    for _ in 0..100 {
        let before = listings.served();
        quiet.wait_for_more(1).await;
        let waited_for = listings.served() - before;
        assert!(waited_for <= 8, "{waited_for}");
    }
}

#[tokio::test(start_paused = true)]
async fn many_quiet_flows_of_one_account_do_not_starve_the_queue() {
    let mut server = Server::new();
    let scattered = Arc::new(Counts::default());
    for bucket in 0..2000 {
        let scattered = scattered.clone();
        server.connect(async move {
            loop {
                charge_to(Flow::new("scattered", "key", bucket));
                scattered.served.fetch_add(1, Ordering::Relaxed);
                work(POLLS + 1).await;
            }
        });
    }
    let other = server.load("other", 200);
    scattered.wait_for_more(4000).await;

    let before = other.served();
    scattered.wait_for_more(4000).await;
    let served = other.served() - before;
    assert!(served > 3000, "{served}");
}

/// Accepts one byte at a time, and takes a whole time slice for each.
struct SlowSocket(Arc<AtomicUsize>);

impl AsyncWrite for SlowSocket {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, _: &[u8]) -> Poll<io::Result<usize>> {
        tokio::time::advance(TIME_SLICE).now_or_never();
        self.0.fetch_add(1, Ordering::Relaxed);
        Poll::Ready(Ok(1))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_write_yields_after_its_time_slice_unless_it_is_alone() {
    for (scheduler, first_turn) in [(Scheduler::new(|| true), 1), (Scheduler::new(|| false), 100)] {
        let written = Arc::new(AtomicUsize::new(0));
        let mut socket = YieldingWrites::new(SlowSocket(written.clone()));
        let write = pin!(socket.write_all(&[0; 100]));
        let mut transfer = pin!(scheduler.run(PEER, write));

        let finished = transfer.as_mut().now_or_never();
        assert_eq!(written.load(Ordering::Relaxed), first_turn);
        if finished.is_none() {
            transfer.await.unwrap();
        }
        assert_eq!(written.load(Ordering::Relaxed), 100);
    }
}
