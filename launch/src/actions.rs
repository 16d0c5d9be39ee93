//! Actions on an existing server. Each waits for its own entry in the server's history, because the status alone does
//! not tell: a server whose resize or snapshot has failed is `ACTIVE` again.

use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::api::{COMPUTE, Cloud, Error, Request, Result, poll, unless};
use crate::{Server, Volume};

/// How many events of one kind are searched for that of a request.
const RECENT_EVENTS: usize = 20;

/// A change to a server.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Action<'a> {
    /// Starts, unpauses, resumes or unshelves it.
    Start,
    /// Asks the guest to shut down, and powers it off after a timeout.
    Stop,
    /// Stops and starts it.
    Reboot,
    /// Powers it off at once, and starts it.
    HardReboot,
    /// Gives it the flavor with this id, pending confirmation.
    Resize(&'a str),
    /// Makes a resize final.
    ConfirmResize,
    /// Creates a snapshot with this name.
    Snapshot(&'a str),
    /// Returns its disks to the snapshot or backup with this id.
    Rollback(&'a str),
    /// Like `Rollback`, for the root disk alone.
    RollbackRoot(&'a str),
    /// Moves its root disk and volumes into the object store.
    MoveToStore,
}

impl Action<'_> {
    /// The action's name in the history, and its request body.
    fn encode(self, server: &Server) -> (&'static str, Value) {
        match self {
            Action::Start => match server.status.as_str() {
                "PAUSED" => ("unpause", json!({ "unpause": null })),
                "SUSPENDED" => ("resume", json!({ "resume": null })),
                "SHELVED_OFFLOADED" => ("unshelve", json!({ "unshelve": null })),
                _ => ("start", json!({ "os-start": null })),
            },
            Action::Stop => ("stop", json!({ "os-stop": null })),
            Action::Reboot => ("reboot", json!({ "reboot": { "type": "SOFT" } })),
            Action::HardReboot => ("reboot", json!({ "reboot": { "type": "HARD" } })),
            Action::Resize(flavor) => ("resize", json!({ "resize": { "flavorRef": flavor } })),
            Action::ConfirmResize => ("confirmResize", json!({ "confirmResize": null })),
            Action::Snapshot(name) => ("createImage", json!({ "createImage": { "name": name } })),
            Action::Rollback(id) => ("rollback", json!({ "kodiak:rollback": { "image_id": id } })),
            Action::RollbackRoot(id) => {
                ("rollback", json!({ "kodiak:rollback": { "image_id": id, "root_only": true } }))
            }
            Action::MoveToStore => ("move_to_store", json!({ "kodiak:moveToStore": {} })),
        }
    }
}

#[derive(Deserialize)]
pub(crate) struct Event {
    pub request_id: String,
    pub start_time: String,
    result: String,
    message: Option<String>,
}

impl Event {
    pub fn has_succeeded(&self) -> bool {
        self.result == "success"
    }

    fn has_ended(&self) -> bool {
        self.result != "running"
    }

    fn outcome(self) -> Result<()> {
        if self.has_succeeded() {
            return Ok(());
        }
        let mut error = Error::conflict(self.message.unwrap_or(self.result));
        error.request_id = Some(self.request_id);
        Err(error)
    }
}

impl Cloud {
    /// The server's latest actions with this name, the newest first.
    pub(crate) async fn events(&self, server: &Server, name: &str) -> Result<Vec<Event>> {
        let mut request = Request::get(COMPUTE, &["servers", &server.id, "os-events"]);
        request.query = vec![("action", name.to_owned()), ("limit", RECENT_EVENTS.to_string())];
        self.fetch(request, "events").await
    }

    /// Runs an action to its end, and returns the server as it is then.
    pub async fn act(&self, server: &Server, action: Action<'_>) -> Result<Server> {
        let (name, body) = action.encode(server);
        let earlier = self.events(server, name).await?;
        self.send(Request::post(COMPUTE, &["servers", &server.id, "action"], body)).await?;

        // A server accepts one such action at a time, so the first new event is this request's.
        let own_event = || async {
            let is_new = |event: &Event| earlier.iter().all(|it| it.request_id != event.request_id);
            let first = self.events(server, name).await?.into_iter().rfind(is_new);
            first.ok_or_else(|| Error::conflict(format!("The server's history has no new {name} event.")))
        };
        poll(own_event, Event::has_ended).await?.outcome()?;

        self.server(&server.id).await
    }

    /// Deletes a server, and waits until it is gone. Returns those of its volumes that still exist.
    pub async fn delete_server(&self, server: &Server) -> Result<Vec<Volume>> {
        self.send(Request::delete(COMPUTE, &["servers", &server.id])).await?;

        // The history disappears with the server.
        let latest_event = || async {
            let events = unless(StatusCode::NOT_FOUND, self.events(server, "delete").await)?;
            Ok(events.into_iter().flatten().next())
        };
        if let Some(event) = poll(latest_event, |it| it.as_ref().is_none_or(Event::has_ended)).await? {
            event.outcome()?;
        }

        let mut remaining = Vec::new();
        for volume in &server.volumes {
            remaining.extend(self.volume_after(&volume.id, "deleting").await?);
        }
        Ok(remaining)
    }

    /// The last `lines` of the serial console's output, or all of it.
    pub async fn console_log(&self, server: &Server, lines: Option<u32>) -> Result<String> {
        let body = json!({ "os-getConsoleOutput": { "length": lines } });
        self.fetch(Request::post(COMPUTE, &["servers", &server.id, "action"], body), "output").await
    }
}
