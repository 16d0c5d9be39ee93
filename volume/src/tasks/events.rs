//! Events that the volume service sends to the compute service.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use http::Method;
use kodiak_service::Result;
use kodiak_service::db::{Select, Write};
use kodiak_service::peer::{Peer, found};
use kodiak_service::queue::{Event, Queue, Task};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Step;
use crate::model::Attachment;

/// The topic of these jobs. It is not a back end's, so a slow compute service delays no volume operation.
pub const EVENTS: &str = "volume.events";

/// Sends `volume-extended` for one server.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AnnounceExtension {
    volume: String,
    server: String,
}

impl AnnounceExtension {
    /// Enqueues one job for each server to which the compute service has attached the volume.
    pub async fn enqueue(db: &mut Write, queue: &Queue, volume: &str) -> Result<()> {
        for server in servers_of(db, volume).await? {
            queue.cast(db, EVENTS, &AnnounceExtension { volume: volume.to_owned(), server })?;
        }
        Ok(())
    }
}

impl Task for AnnounceExtension {
    const NAME: &'static str = "volume.announce_extension";
    const STEPS: &'static [Step] = &[Step::Work];

    type Step = Step;
    type Service = OnceLock<Peer>;

    async fn act(&mut self, _: Step, compute: &OnceLock<Peer>) -> Result<()> {
        let event = json!({ "name": "volume-extended", "server_uuid": self.server, "tag": self.volume });
        send(compute, "compute 2.51", event).await
    }

    async fn undo(&mut self, _: Step, _: &OnceLock<Peer>) -> Result<()> {
        Ok(())
    }

    async fn record(&self, _: Event<'_, Step>, _: &mut Write) -> Result<()> {
        Ok(())
    }
}

/// Sends `volume-reimaged` for one server. OpenStack Nova waits for it when it rebuilds the server.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AnnounceReimage {
    volume: String,
    server: String,
    succeeded: bool,
}

impl AnnounceReimage {
    /// Enqueues one job for each server for which the compute service has reserved the volume.
    pub async fn enqueue(db: &mut Write, queue: &Queue, volume: &str, succeeded: bool) -> Result<()> {
        for server in servers_of(db, volume).await? {
            queue.cast(db, EVENTS, &AnnounceReimage { volume: volume.to_owned(), server, succeeded })?;
        }
        Ok(())
    }
}

impl Task for AnnounceReimage {
    const NAME: &'static str = "volume.announce_reimage";
    const STEPS: &'static [Step] = &[Step::Work];

    type Step = Step;
    type Service = OnceLock<Peer>;

    async fn act(&mut self, _: Step, compute: &OnceLock<Peer>) -> Result<()> {
        let status = if self.succeeded { "completed" } else { "failed" };
        let event = json!({ "name": "volume-reimaged", "server_uuid": self.server, "tag": self.volume, "status": status });
        send(compute, "compute 2.93", event).await
    }

    async fn undo(&mut self, _: Step, _: &OnceLock<Peer>) -> Result<()> {
        Ok(())
    }

    async fn record(&self, _: Event<'_, Step>, _: &mut Write) -> Result<()> {
        Ok(())
    }
}

async fn servers_of(db: &mut Write, volume: &str) -> Result<BTreeSet<String>> {
    let attachments = Select::<Attachment>::new().equal("volume_id", volume).equal("by_compute", true);
    Ok(attachments.all(db).await?.into_iter().filter_map(|attachment| attachment.instance_id).collect())
}

async fn send(compute: &OnceLock<Peer>, version: &str, event: Value) -> Result<()> {
    let Some(compute) = compute.get() else { return Ok(()) };
    let request = compute.request(Method::POST, "/v2.1/os-server-external-events");
    let request = request.header("openstack-api-version", version).json(json!({ "events": [event] }));
    // The server may have been deleted since.
    found(request.send().await).map(drop)
}
