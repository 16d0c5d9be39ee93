//! Crashes between the steps of a change, and webhooks that reject events.

use std::time::Duration;

use async_trait::async_trait;
use kodiak_storage_api::Directory;
use serde_json::Value;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use super::*;
use crate::store::fixture::{Fixture, POLICY};
use crate::store::{Mode, NewObject, Precondition};

/// Fails for keys that start with `bad`, and passes on `EVENT KEY` for the others.
struct Receiver(mpsc::UnboundedSender<String>);

#[async_trait]
impl EventSender for Receiver {
    async fn send(&self, _: &str, json: String) -> Result<(), DeliveryError> {
        let message: Value = serde_json::from_str(&json).unwrap();
        let record = &message["Records"][0];
        let key = record["s3"]["object"]["key"].as_str().unwrap();
        if key.starts_with("bad") {
            return Err(DeliveryError::Unavailable("status 500".into()));
        }
        self.0.send(format!("{} {key}", record["eventName"].as_str().unwrap())).unwrap();
        Ok(())
    }
}

struct Scene {
    store: Arc<Store>,
    bucket: Arc<Directory>,
    stop: watch::Sender<bool>,
}

impl Scene {
    async fn new() -> Scene {
        let store = Fixture::with(|_| {}).await.store;
        let rule = EventRule {
            id: "all".into(),
            kind: DestinationKind::Queue,
            arn: String::new(),
            webhook: "hook".into(),
            events: vec!["s3:ObjectCreated:*".into(), "s3:ObjectRemoved:*".into()],
            prefix: None,
            suffix: None,
        };
        let stored = serde_json::to_string(&EventRules(vec![rule])).unwrap();
        store
            .put_setting::<EventRules>(&store.container_record("a", "c").await.unwrap(), stored)
            .await
            .unwrap();
        let bucket = store.container_record("a", "c").await.unwrap();
        Scene { store, bucket, stop: watch::channel(false).0 }
    }

    async fn announce(&self, key: &str, action: EventAction) -> Announced {
        self.store
            .notifications()
            .announce(&self.bucket, &path(key), action, EventOrigin::default)
            .await
            .unwrap()
    }

    async fn write(&self, key: &str) -> Result<Written, StoreError> {
        let staged = self.store.upload(path(key), POLICY, false).finish().await?;
        self.store.commit_as(Mode::Replace, staged, NewObject::default(), Precondition::None).await
    }

    async fn put(&self, key: &str) {
        self.announce(key, EventAction::Put).await.settle(self.write(key).await).await.unwrap();
    }

    /// Starts delivery, as after a restart.
    fn start(&self) -> mpsc::UnboundedReceiver<String> {
        let (sender, received) = mpsc::unbounded_channel();
        let webhook = Webhook::new("hook", Box::new(Receiver(sender)));
        self.store.run_notifications(vec![webhook], "r", &self.stop.subscribe());
        received
    }

    async fn backlog(&self) -> u64 {
        self.store.events.queue("hook").backlog(&self.store).await.unwrap()
    }
}

fn path(key: &str) -> ObjectPath {
    ObjectPath::new("a", "c", key)
}

/// Everything that arrives until nothing has for five minutes of virtual time.
async fn drain(received: &mut mpsc::UnboundedReceiver<String>) -> Vec<String> {
    let mut events = Vec::new();
    while let Ok(event) = timeout(Duration::from_secs(300), received.recv()).await {
        events.extend(event);
    }
    events.sort();
    events
}

#[tokio::test(start_paused = true)]
async fn after_a_crash_only_changes_that_happened_are_reported() {
    let scene = Scene::new().await;
    for key in ["deleted", "not-deleted", "not-replaced"] {
        scene.write(key).await.unwrap();
    }
    for key in ["written", "not-written", "not-replaced"] {
        drop(scene.announce(key, EventAction::Put).await);
    }
    for key in ["deleted", "not-deleted"] {
        drop(scene.announce(key, EventAction::Delete(None)).await);
    }
    scene.write("written").await.unwrap();
    scene.store.delete_object(&path("deleted"), POLICY, Precondition::None).await.unwrap();
    assert_eq!(
        drain(&mut scene.start()).await,
        ["ObjectCreated:Put written", "ObjectRemoved:Delete deleted"]
    );
    assert_eq!(scene.backlog().await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_change_in_progress_is_reported_only_when_it_is_settled() {
    let scene = Scene::new().await;
    let mut received = scene.start();
    let event = scene.announce("slow", EventAction::Put).await;
    let written = scene.write("slow").await;
    scene.put("quick").await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(received.try_recv().unwrap(), "ObjectCreated:Put quick");
    assert!(received.try_recv().is_err());
    event.settle(written).await.unwrap();
    assert_eq!(drain(&mut received).await, ["ObjectCreated:Put slow"]);
}

#[tokio::test(start_paused = true)]
async fn events_that_always_fail_stay_queued_and_block_no_others() {
    let scene = Scene::new().await;
    for number in 0..40 {
        scene.put(&format!("bad{number}")).await;
    }
    scene.put("early").await;
    let mut received = scene.start();
    assert_eq!(drain(&mut received).await, ["ObjectCreated:Put early"]);
    scene.put("late").await;
    assert_eq!(drain(&mut received).await, ["ObjectCreated:Put late"]);
    assert_eq!(scene.backlog().await, 40);
}
