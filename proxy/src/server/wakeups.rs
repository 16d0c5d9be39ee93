//! Keeps a busy connection away from the timer wheel, which the runtime's threads share.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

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
            crate::server::Scheduler::new(|| false).run(Default::default(), pin!(timer.sleep(minute))).await;
            assert_eq!(timer.now() - begun, minute);
        }
    }
}
