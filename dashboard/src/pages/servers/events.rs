//! What was done to servers, by which user and with what result.

use serde::Deserialize;

use super::SERVERS;
use crate::api::Service::Nova;
use crate::api::{Call, Named};
use crate::context::Context;
use crate::error::{Result, optional};
use crate::i18n::{Text, t};
use crate::ui::{Badge, Cell, Html, Link, PAGE_SIZE, Pager, Row, Table, Tone};

const RECENT: usize = 8;
/// The user id of the actions that the compute service starts by itself.
const SYSTEM: &str = "kodiak";

/// Labels for the names in Nova's action log. Any other name is shown as it is.
const PAST_ACTIONS: &[(&str, Text)] = &[
    ("create", t("Launch server")),
    ("delete", t("Delete")),
    ("start", t("Start")),
    ("stop", t("Stop")),
    ("reboot", t("Reboot")),
    ("pause", t("Pause")),
    ("unpause", t("Resume")),
    ("suspend", t("Suspend")),
    ("resume", t("Resume")),
    ("rebuild", t("Rebuild")),
    ("rollback", t("Roll back")),
    ("move_to_store", t("Move to object store")),
    ("resize", t("Resize")),
    ("confirmResize", t("Confirm resize")),
    ("revertResize", t("Revert resize")),
    ("shelve", t("Shelve")),
    ("unshelve", t("Unshelve")),
    ("rescue", t("Enter rescue mode")),
    ("unrescue", t("Leave rescue mode")),
    ("createImage", t("Take snapshot")),
    ("createBackup", t("Back up")),
    ("scheduled_backup", t("Scheduled backup")),
    ("migrate", t("Move to another host")),
    ("live-migration", t("Move to another host")),
    ("resume_live_migration", t("Move to another host")),
    ("evacuate", t("Restart after host failure")),
    ("attach_volume", t("Attach volume")),
    ("detach_volume", t("Detach volume")),
    ("extend_volume", t("Extend volume")),
    ("attach_interface", t("Attach port")),
    ("detach_interface", t("Detach port")),
    ("lock", t("Lock")),
    ("unlock", t("Unlock")),
    ("recover", t("Restart after host failure")),
];

/// An entry of `os-events`, or of Nova's `os-instance-actions`, which has no names and no result.
#[derive(Deserialize)]
pub struct Event {
    action: String,
    server: Option<Subject>,
    request_id: String,
    user_id: Option<String>,
    user_name: Option<String>,
    start_time: String,
    result: Option<String>,
    pub message: Option<String>,
}

#[derive(Deserialize)]
struct Subject {
    #[serde(flatten)]
    named: Named,
    deleted: bool,
}

impl Event {
    /// The action, user, time and result.
    fn cells(&self, cx: &Context) -> [Cell; 4] {
        let known = PAST_ACTIONS.iter().find(|(name, _)| *name == self.action);
        let action = known.map_or(self.action.clone().into(), |(_, label)| Cell::from(*label));
        let user = match (&self.user_name, self.user_id.as_deref().unwrap_or_default()) {
            (Some(name), _) => name.clone().into(),
            (None, SYSTEM) => t("Automatic").into(),
            (None, id) if id == cx.session.user.id.0 => cx.session.user.name.clone().into(),
            (None, id) => Cell::code(id),
        };
        let result = match self.result.as_deref() {
            _ if self.message.is_some() => Cell::Badge(Badge::new(t("Failed"), Tone::Bad)),
            Some("running") => Cell::Badge(Badge::new(t("In progress"), Tone::Busy)),
            Some(_) => Cell::Badge(Badge::new(t("Succeeded"), Tone::Good)),
            None => Cell::Empty,
        };
        [action, user, Cell::time(self.start_time.clone()), result]
    }
}

/// `None` if the compute service lacks the route, as Nova and older versions do.
pub async fn fetch(cx: &Context, call: Call) -> Result<Option<Vec<Event>>> {
    optional(cx.fetch(call, "events").await)
}

pub async fn history(cx: Context) -> Result<Vec<Html>> {
    let page = |route: &str| {
        let call = Nova.get(format!("/servers/{}/{route}", cx.id()));
        call.query("limit", (PAGE_SIZE + 1).to_string()).query("marker", Pager::marker(&cx))
    };
    let mut events = match fetch(&cx, page("os-events")).await? {
        Some(events) => events,
        None => cx.fetch(page("os-instance-actions"), "instanceActions").await?,
    };
    let columns = [t("Action"), t("User"), t("Time"), t("Result"), t("Error"), t("Request ID")];
    let mut table = Table::new(t("History"), columns);
    table.pager = Pager::cut(&cx, &mut events, |event| event.request_id.clone());
    let row = |event: Event| {
        Row::new("", event.cells(&cx).into_iter().chain([event.message.into(), Cell::code(event.request_id)]))
    };
    Ok(vec![Html::of(&table.rows(events.into_iter().map(row)))])
}

/// The latest actions on the project's servers.
pub async fn recent_events(cx: &Context) -> Result<Table> {
    let events = fetch(cx, Nova.get("/os-server-events").query("limit", RECENT.to_string())).await?;
    let row = |event: Event| {
        let server = match &event.server {
            Some(Subject { named, deleted: false }) => {
                Cell::Link(Link::new(named.label(), SERVERS.href(&named.id)))
            }
            other => other.as_ref().map(|server| server.named.name.clone()).into(),
        };
        Row::new("", std::iter::once(server).chain(event.cells(cx)))
    };
    let table = Table::new(t("Recent events"), [t("Server"), t("Action"), t("User"), t("Time"), t("Result")]);
    Ok(table.section([]).rows(events.into_iter().flatten().map(row)))
}
