//! Moves servers between hypervisors: one server, or all of a host.

use serde::Deserialize;
use serde_json::{Value, json};

use super::machines;
use super::server_actions::action_call;
use super::servers::{SERVERS, Server};
use crate::api::Service::{Admin, Nova};
use crate::api::{Id, Named};
use crate::context::Context;
use crate::error::{Result, optional};
use crate::i18n::t;
use crate::resource::{Kind, View, action, view};
use crate::status::Drain;
use crate::ui::{Badge, Cell, Choice, Facts, Field, Form, Html, Tone, count};

/// Holds the forms of hosts, and lets the search find them. Its pages redirect to those of [`machines`].
pub static HYPERVISORS: Kind = Kind {
    slug: "hypervisors",
    title: t("Machines"),
    icon: "machine",
    service: Nova,
    path: "/os-hypervisors",
    list_suffix: "/detail",
    one: "hypervisor",
    many: "hypervisors",
    // Later microversions omit the allocations.
    microversion: Some("compute 2.87"),
    view: view::<Host>,
    actions: &[action!(drain, t("Drain")), action!(enable, t("Enable"))],
    ..Kind::BASE
};

/// A hypervisor. The amounts that are `used` are allocations.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Host {
    pub id: Id,
    state: String,
    status: String,
    pub service: HostService,
    pub host_ip: Option<String>,
    pub running_vms: u64,
    pub vcpus: i64,
    pub vcpus_used: u64,
    pub memory_mb: i64,
    pub memory_mb_used: u64,
    pub local_gb: i64,
    pub local_gb_used: u64,
}

#[derive(Default, Deserialize)]
pub struct HostService {
    id: Id,
    pub host: Id,
    pub disabled_reason: Option<String>,
}

impl Host {
    pub fn name(&self) -> &str {
        &self.service.host.0
    }

    pub fn is_up(&self) -> bool {
        self.state == "up"
    }

    pub fn is_disabled(&self) -> bool {
        self.status == "disabled"
    }
}

impl From<Host> for View {
    fn from(host: Host) -> View {
        View::new(Named { id: host.id, name: host.service.host.0 })
    }
}

async fn service(cx: &Context) -> Result<HostService> {
    Ok(HYPERVISORS.get::<Host>(cx).await?.service)
}

async fn drain(cx: Context) -> Result<Form> {
    let host = service(&cx).await?.host;
    Ok(Form::about(t("Drain"), &host.0)
        .warning(t(
            "The host is disabled, and its servers move to other hosts. Running servers keep running.",
        ))
        .field(Field::check(
            "cold",
            t("Restart a server on another host if it cannot move while running"),
            false,
        ))
        .command("kodiak host drain {cold?--cold:} {host}")
        .bind("host", &host.0)
        .then(machines::href(&host.0))
        .request(move |input| Admin.post(format!("/hosts/{host}/drain")).json(Value::Object(input.0))))
}

async fn enable(cx: Context) -> Result<Form> {
    let service = service(&cx).await?;
    Ok(Form::about(t("Enable"), &service.host.0)
        .note(t("The host gets new servers again."))
        .command("openstack compute service set --enable {host} nova-compute")
        .bind("host", &service.host.0)
        .call(Nova.put(format!("/os-services/{}", service.id)).json(json!({ "status": "enabled" }))))
}

/// The card of the host's latest drain, while that is of interest.
pub async fn latest_drain(cx: &Context, host: &Host) -> Result<Option<Html>> {
    let drain = cx.fetch::<Drain>(Admin.get(format!("/hosts/{}/drain", host.service.host)), "").await;
    // Since the drain, the host may have been enabled and got new servers.
    let is_current = |drain: &Drain| {
        let was_emptied = drain.remaining.is_empty() && drain.error.is_none();
        drain.is_running || host.is_disabled() && (!was_emptied || host.running_vms == 0)
    };
    Ok(optional(drain)?.filter(is_current).map(drain_card))
}

fn drain_card(drain: Drain) -> Html {
    let mut problems = Vec::from_iter(drain.error);
    problems.extend(drain.remaining.iter().map(|(server, reason)| format!("{server}: {reason}")));

    let facts = if drain.is_running {
        let status = Badge::new(t("In progress"), Tone::Busy);
        [(t("Status"), Cell::Badge(status)), (t("Latest step"), drain.last_event.into())]
    } else {
        let status = match problems.is_empty() {
            true => Badge::new(t("Drained"), Tone::Good),
            false => Badge::new(t("Incomplete"), Tone::Bad),
        };
        [(t("Status"), Cell::Badge(status)), (t("Servers moved"), count(drain.moved).into())]
    };
    Html::of(&Facts::new(t("Drain"), facts).document(problems.join("\n")).section([]))
}

/// Live-migrates a running or paused server, and cold-migrates a stopped one.
pub async fn migrate(cx: Context) -> Result<Form> {
    let (server, hosts) = tokio::try_join!(SERVERS.get::<Server>(&cx), HYPERVISORS.all::<Host>(&cx, &[]))?;
    let is_target = |it: &&Host| {
        it.state == "up" && it.status == "enabled" && server.host.as_ref() != Some(&it.service.host.0)
    };
    let targets =
        hosts.iter().filter(is_target).map(|it| Choice::new(&it.service.host.0, &it.service.host.0));
    let host = Field::select("host", t("Host"), targets)
        .optional()
        .hint(t("Without a host, the scheduler chooses one."));

    let call = action_call(&cx);
    let form = Form::about(t("Move to another host"), server.named.label()).field(host);
    if server.status == "SHUTOFF" {
        return Ok(form
            .note(t("The server's disks are copied. Afterwards, confirm or revert the move as for a resize."))
            .command("openstack server migrate --host {host} {id}")
            .request(|input| call.json(json!({ "migrate": { "host": input.0.get("host") } }))));
    }
    Ok(form
        .note(t(
            "The server keeps running. If the move fails, it stays where it is, and its history says why.",
        ))
        .command("openstack server migrate --live-migration --host {host} {id}")
        .then(SERVERS.href(&cx.id()) + "?tab=history")
        .request(|input| {
            call.json(json!({ "os-migrateLive": { "host": input.0.get("host"), "block_migration": "auto" } }))
        }))
}
