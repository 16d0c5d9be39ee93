//! Keeps a busy connection away from what the runtime's threads share: the timer wheel and each other's wake-ups.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::{Duration, Instant};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;

/// A future that keeps waking itself yields after this many polls.
const POLLS: usize = 4;
const POLLING: u8 = 1;
const WOKEN: u8 = 2;

#[derive(Default)]
struct Relay {
    state: AtomicU8,
    task: AtomicWaker,
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        if self.state.fetch_or(WOKEN, Ordering::AcqRel) & POLLING == 0 {
            self.task.wake();
        }
    }
}

/// Polls a future again at once if it was woken during a poll.
///
/// hyper wakes its own task to pass on a request body. Tokio takes that for a yield, and wakes an idle thread.
pub(super) async fn repoll<F: Future>(mut future: Pin<&mut F>) -> F::Output {
    let relay = Arc::new(Relay::default());
    let waker = Waker::from(relay.clone());
    poll_fn(|context| {
        relay.task.register(context.waker());
        for _ in 0..POLLS {
            relay.state.swap(POLLING, Ordering::AcqRel);
            let polled = future.as_mut().poll(&mut Context::from_waker(&waker));
            if polled.is_ready()
                || relay.state.compare_exchange(POLLING, 0, Ordering::AcqRel, Ordering::Acquire).is_ok()
            {
                return polled;
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await
}

/// The timer of one connection. hyper starts a timeout for each request, and these share one entry of the wheel.
#[derive(Clone)]
pub(super) struct HeaderTimer(Arc<Mutex<Pin<Box<tokio::time::Sleep>>>>);

struct Timeout {
    timer: HeaderTimer,
    deadline: tokio::time::Instant,
}

impl HeaderTimer {
    pub(super) fn new(first: Duration) -> HeaderTimer {
        HeaderTimer(Arc::new(Mutex::new(Box::pin(tokio::time::sleep(first)))))
    }
}

impl hyper::rt::Timer for HeaderTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn hyper::rt::Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn hyper::rt::Sleep>> {
        Box::pin(Timeout { timer: self.clone(), deadline: deadline.into() })
    }

    fn now(&self) -> Instant {
        tokio::time::Instant::now().into()
    }
}

impl hyper::rt::Sleep for Timeout {}

impl Future for Timeout {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let mut sleep = self.timer.0.lock();
        if sleep.deadline() < self.deadline {
            ready!(sleep.as_mut().poll(context));
        }
        if sleep.deadline() != self.deadline {
            sleep.as_mut().reset(self.deadline);
        }
        sleep.as_mut().poll(context)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;
    use hyper::rt::Timer;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_timeout_lasts_from_its_own_start() {
        let minute = Duration::from_secs(60);
        let timer = HeaderTimer::new(minute);
        for idle in [0, 40, 100] {
            assert!(timer.sleep(minute).now_or_never().is_none());
            tokio::time::advance(Duration::from_secs(idle)).await;
            let begun = timer.now();
            repoll(pin!(timer.sleep(minute))).await;
            assert_eq!(timer.now() - begun, minute);
        }
    }

    #[tokio::test]
    async fn a_future_that_wakes_itself_runs_on_but_cannot_starve_others() {
        let waking = |mut times: usize| {
            poll_fn(move |context| {
                context.waker().wake_by_ref();
                times -= 1;
                if times == 0 { Poll::Ready(()) } else { Poll::Pending }
            })
        };
        assert!(repoll(pin!(waking(POLLS))).now_or_never().is_some());
        assert!(repoll(pin!(waking(POLLS + 1))).now_or_never().is_none());
        repoll(pin!(waking(100))).await;
    }
}
