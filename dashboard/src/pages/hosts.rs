//! Moves servers between hypervisors: one server, or all of a host.

use serde::Deserialize;
use serde_json::{Value, json};

use super::flavors::HYPERVISORS;
use super::server_actions::action_call;
use super::servers::{SERVERS, Server};
use crate::api::Id;
use crate::api::Service::{Admin, Nova};
use crate::context::Context;
use crate::error::{Result, optional};
use crate::i18n::t;
use crate::status::Drain;
use crate::ui::{Badge, Cell, Choice, Facts, Field, Form, Html, Tone, count};

#[derive(Deserialize)]
struct Host {
    state: String,
    status: String,
    service: HostService,
}

#[derive(Deserialize)]
struct HostService {
    id: Id,
    host: Id,
}

async fn service(cx: &Context) -> Result<HostService> {
    Ok(HYPERVISORS.get::<Host>(cx).await?.service)
}

pub async fn drain(cx: Context) -> Result<Form> {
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
        .then(HYPERVISORS.href(&cx.id()))
        .request(move |input| Admin.post(format!("/hosts/{host}/drain")).json(Value::Object(input.0))))
}

pub async fn enable(cx: Context) -> Result<Form> {
    let service = service(&cx).await?;
    Ok(Form::about(t("Enable"), &service.host.0)
        .note(t("The host gets new servers again."))
        .command("openstack compute service set --enable {host} nova-compute")
        .bind("host", &service.host.0)
        .call(Nova.put(format!("/os-services/{}", service.id)).json(json!({ "status": "enabled" }))))
}

/// The latest drain, and the servers of all projects on this host.
pub async fn related(cx: Context) -> Result<Vec<Html>> {
    let host: Host = HYPERVISORS.get(&cx).await?;
    let name = &host.service.host;
    let on_host = SERVERS.list(&cx).query("all_tenants", "true").query("host", &name.0);
    let (drain, servers) = tokio::join!(
        cx.fetch::<Drain>(Admin.get(format!("/hosts/{name}/drain")), ""),
        SERVERS.table(&cx, on_host)
    );

    let servers = servers?.empty("", t("This host has no servers.")).section([]);
    // Since the drain, the host may have been enabled and got new servers.
    let is_current = |drain: &Drain| {
        let was_emptied = drain.remaining.is_empty() && drain.error.is_none();
        drain.is_running || host.status == "disabled" && (!was_emptied || servers.rows.is_empty())
    };
    let drain = optional(drain)?.filter(is_current);
    Ok(drain.map(drain_card).into_iter().chain([Html::of(&servers)]).collect())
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
