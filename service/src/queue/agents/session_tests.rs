//! Sessions over in-memory connections.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use hyper::client::conn::http2::SendRequest;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{DuplexStream, copy_bidirectional, duplex};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};
use tonic::body::Body;

use super::{Agent, ByAgent, MAX_PAYLOAD, Reporter, Session, SessionHandler, Uplink};
use super::{http2_client, http2_server, serve_session};
use crate::error::{Error, Result};
use crate::queue::tests::{House, Site, begin, look, open, prepare};
use crate::queue::{Queue, QueueSettings};
use crate::testing::{on_each_database, until};

/// Records what happens, and echoes reports.
#[derive(Default)]
struct Conductor {
    queue: Option<Queue>,
    epochs: Arc<AtomicI64>,
    events: Mutex<Vec<String>>,
}

impl Conductor {
    fn note(&self, session: &Session, event: &str) {
        self.events.lock().push(format!("{} {event}", session.epoch()));
    }

    async fn reaches(&self, event: &str) {
        let has_it = |events: &Vec<String>| events.iter().any(|it| it == event);
        until(async || self.events.lock().clone(), has_it).await;
    }
}

#[async_trait]
impl SessionHandler for Conductor {
    async fn open(&self, topic: &str) -> Result<i64> {
        match topic {
            "site" => Ok(self.epochs.fetch_add(1, Ordering::Relaxed) + 1),
            _ => Err(Error::Refused(format!("Not for {topic}."))),
        }
    }

    async fn report(&self, session: &Session, payload: Vec<u8>) -> Result<Vec<u8>> {
        self.note(session, "report");
        if payload == b"bad" { Err(Error::Invalid("Bad report.".into())) } else { Ok(payload) }
    }

    async fn work(&self, session: &Session) {
        self.note(session, "work");
        match &self.queue {
            Some(queue) => session.worker(queue, session.hand()).does::<ByAgent<House>>().run().await,
            None => session.ended().await,
        }
    }

    async fn closed(&self, session: &Session) {
        self.note(session, "closed");
    }
}

struct Inventory;

#[async_trait]
impl Reporter for Inventory {
    async fn resync(&self, uplink: &Uplink) -> Result<()> {
        assert_eq!(uplink.report(b"bad".to_vec()).await.unwrap_err().to_string(), "Bad report.");
        assert!(matches!(uplink.report(vec![0; MAX_PAYLOAD + 1]).await, Err(Error::Invalid(_))));
        assert_eq!(uplink.report(vec![7; MAX_PAYLOAD]).await?.len(), MAX_PAYLOAD);
        Ok(())
    }

    async fn run(&self, _: &Uplink) -> Result<()> {
        std::future::pending().await
    }
}

fn accept(conductor: Arc<Conductor>) -> DuplexStream {
    let (near, far) = duplex(1 << 16);
    let service = service_fn(move |request: http::Request<hyper::body::Incoming>| {
        let handler: Arc<dyn SessionHandler> = conductor.clone();
        async move { Ok::<_, Infallible>(serve_session(request, handler).await) }
    });
    tokio::spawn(http2_server().serve_connection(TokioIo::new(far), service));
    near
}

async fn connect(conductor: Arc<Conductor>) -> hyper::Result<SendRequest<Body>> {
    http2_client(accept(conductor)).await
}

/// A connection that drops everything, and stays open, once `cut` is notified.
async fn connect_until(conductor: Arc<Conductor>, cut: Arc<Notify>) -> SendRequest<Body> {
    let (near, mut relay) = duplex(1 << 16);
    let mut far = accept(conductor);
    tokio::spawn(async move {
        tokio::select! {
            _ = copy_bidirectional(&mut relay, &mut far) => {}
            () = cut.notified() => std::future::pending::<()>().await,
        }
    });
    http2_client(near).await.unwrap()
}

fn agent(topic: &str, site: &Arc<Site>) -> Agent<Site> {
    Agent::new(topic, site.clone()).does::<House>()
}

#[tokio::test]
async fn a_wrong_topic_and_an_agent_without_a_version_are_refused() {
    let (conductor, site) = (Arc::new(Conductor::default()), Arc::default());
    let connection = connect(conductor.clone()).await.unwrap();
    assert_eq!(agent("other", &site).session(connection.clone(), &Inventory).await, "Not for other.");
    let refused = agent("site", &site).work(connection).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::FailedPrecondition);
    assert_eq!(conductor.epochs.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn both_ends_keep_an_idle_session_and_notice_a_silent_peer() {
    let (conductor, cut) = (Arc::new(Conductor::default()), Arc::new(Notify::new()));
    let connection = connect_until(conductor.clone(), cut.clone()).await;
    let session =
        tokio::spawn(async { agent("site", &Arc::default()).session(connection, &Inventory).await });
    conductor.reaches("1 work").await;
    sleep(Duration::from_secs(120)).await;
    assert_eq!(*conductor.events.lock(), ["1 report", "1 report", "1 work"]);
    let cut_at = Instant::now();
    cut.notify_one();
    session.await.unwrap();
    conductor.reaches("1 closed").await;
    assert!(cut_at.elapsed() < Duration::from_secs(11), "{:?}", cut_at.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_session_takes_over_the_job_of_a_conductor_that_was_cut_off() {
    on_each_database(async |database| {
        prepare(&database).await;
        let house = ByAgent(begin(&database).await);
        // The test would time out before the lease does.
        let queue = open(&database, QueueSettings { lease: 600, ..QueueSettings::default() }).await;
        let first = Arc::new(Conductor { queue: Some(queue.clone()), ..Conductor::default() });
        let epochs = first.epochs.clone();
        let second = Arc::new(Conductor { queue: Some(queue.clone()), epochs, ..Conductor::default() });
        let (site, cut) = (Arc::new(Site::slow()), Arc::new(Notify::new()));
        let (stop, stopped) = watch::channel(false);
        tokio::spawn(queue.clone().background(stopped.clone()));
        let connection = connect_until(first.clone(), cut.clone()).await;
        let old = agent("site", &site);
        let old = tokio::spawn(async move { old.session(connection, &Inventory).await });
        let failover = async {
            site.begun.notified().await;
            cut.notify_one();
            old.abort();
            let second = second.clone();
            let next = move || connect(second.clone());
            tokio::spawn(agent("site", &site).run_sessions(Arc::new(Inventory), next, stopped));
            site.begun.notified().await;
            site.goes_on.as_ref().unwrap().notify_one();
        };
        let (built, ()) = tokio::join!(queue.call("site", &house, Duration::from_secs(100)), failover);
        assert_eq!(built.unwrap().0.lamp.unwrap(), "lamp of a");
        assert_eq!((look(&database).await, site.built.lock().len()), (("active".into(), 9), 1));
        stop.send_replace(true);
        second.reaches("2 closed").await;
        assert_eq!(*second.events.lock(), ["2 report", "2 report", "2 work", "2 closed"]);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_shared_poll_finds_a_job_whose_wake_up_was_lost() {
    on_each_database(async |database| {
        prepare(&database).await;
        let house = begin(&database).await;
        let queue = open(&database, QueueSettings::default()).await;
        let conductor = Arc::new(Conductor { queue: Some(queue.clone()), ..Conductor::default() });
        let (stop, stopped) = watch::channel(false);
        let (attempts, target) = (AtomicUsize::new(0), conductor.clone());
        // The first conductor is unreachable.
        let next = move || {
            let (is_first, target) = (attempts.fetch_add(1, Ordering::Relaxed) == 0, target.clone());
            async move { if is_first { Err("refused") } else { Ok(connect(target).await.unwrap()) } }
        };
        let site = Arc::default();
        tokio::spawn(agent("site", &site).run_sessions(Arc::new(Inventory), next, stopped.clone()));
        conductor.reaches("1 work").await;
        // This queue has no background task, so it notifies no other.
        open(&database, QueueSettings::default()).await.send("site", &house).await.unwrap();
        tokio::spawn(queue.background(stopped));
        until(async || look(&database).await, |seen: &(String, i64)| seen.0 == "active").await;
        stop.send_replace(true);
        conductor.reaches("1 closed").await;
    })
    .await;
}
