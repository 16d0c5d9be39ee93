//! Servers (Nova): the list, the detail page and its tabs.

pub mod all_projects;
mod backups;
mod disks;
mod events;
mod restore_points;
mod usage;

use std::collections::BTreeMap;

use askama::Template;
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

pub use self::backups::delete_backup;
use self::backups::{back_up, schedule};
use self::disks::{availability, delete, move_to_store};
pub use self::events::recent_events;
use self::restore_points::roll_back;
pub use self::usage::{Samples, with_cpu};
use super::hosts::migrate;
use super::images::IMAGES;
use super::images::ova::import_ova;
use super::keypairs::KEYPAIRS;
use super::machines;
use super::schedules::{SCHEDULE, Schedule};
use super::server_actions::*;
use super::volumes::{ROOT_IMAGES, Volume};
use crate::api::Service::Nova;
use crate::api::{Id, Named};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::{Text, t};
use crate::resource::{Kind, Tab, View, action, detail_frame, handler, list_page_of, view};
use crate::ui::{Badge, Cell, Code, Facts, Form, Html, Link, Notice, Page, Table, Tone, mebibytes};

const LOG_LINES: u32 = 500;
/// The metadata key that turns high availability on.
const HIGHLY_AVAILABLE: &str = "HA_Enabled";
/// A state for [`Badge::of`] that the API does not have.
const HOST_DOWN: &str = "host-down";

pub static SERVERS: Kind = Kind {
    slug: "servers",
    title: t("Servers"),
    icon: "server",
    empty: t("No servers yet. Launch one from an image."),
    service: Nova,
    path: "/servers",
    list_suffix: "/detail",
    one: "server",
    many: "servers",
    search: Some("name"),
    view: view::<Server>,
    create: &[action!(launch, t("Launch server")), action!(import_ova, t("Import OVA"))],
    actions: &[
        action!(confirm_resize, t("Confirm resize")),
        action!(revert_resize, t("Revert resize")),
        action!(start, t("Start")),
        action!(stop, t("Stop")),
        action!(reboot, t("Reboot")),
        action!(pause, t("Pause")),
        action!(unpause, t("Resume")),
        action!(resume, t("Resume")),
        action!(shelve, t("Shelve")),
        action!(unshelve, t("Unshelve")),
        action!(add_floating_ip, t("Add floating IP")),
        action!(attach_volume, t("Attach volume")),
        action!(snapshot, t("Take snapshot")),
        action!(back_up, t("Back up")),
        action!(schedule, t("Schedule backups")),
        action!(availability, t("High availability")),
        action!(resize, t("Resize")),
        action!(migrate, t("Move to another host")),
        action!(rebuild, t("Rebuild")),
        action!(rename, t("Rename")),
        action!(lock, t("Lock")),
        action!(unlock, t("Unlock")),
        action!(delete, t("Delete")),
    ],
    prominent: &[
        "confirm_resize",
        "revert_resize",
        "start",
        "stop",
        "reboot",
        "unpause",
        "resume",
        "unshelve",
    ],
    nested: &[
        action!(roll_back, t("Roll back")),
        action!(move_to_store, t("Move to object store")),
        action!(delete_backup, t("Delete")),
    ],
    list_blocks: Some(handler!(super::launch::pending::unfinished)),
    lead: Some(handler!(lead)),
    related: Some(handler!(related)),
    tabs: &[
        Tab { slug: "backups", label: t("Snapshots and backups"), content: handler!(restore_points::tab) },
        Tab { slug: "log", label: t("Log"), content: handler!(log) },
        Tab { slug: "history", label: t("History"), content: handler!(events::history) },
    ],
    ..Kind::BASE
};

#[derive(Deserialize)]
pub struct Server {
    #[serde(flatten)]
    pub named: Named,
    pub status: String,
    tenant_id: Option<Id>,
    #[serde(rename = "OS-EXT-STS:task_state")]
    task: Option<String>,
    pub flavor: Flavor,
    /// An object with an id, or "" for a server that boots from a volume.
    #[serde(default)]
    image: Value,
    #[serde(default)]
    addresses: BTreeMap<String, Vec<Address>>,
    key_name: Option<Id>,
    #[serde(default)]
    locked: bool,
    #[serde(default)]
    metadata: BTreeMap<String, String>,
    #[serde(default)]
    security_groups: Vec<Group>,
    #[serde(default, rename = "os-extended-volumes:volumes_attached")]
    volumes: Vec<Named>,
    #[serde(rename = "OS-EXT-AZ:availability_zone")]
    zone: Option<String>,
    #[serde(rename = "OS-EXT-SRV-ATTR:host")]
    pub host: Option<String>,
    /// Only administrators get this, and they also get it for a server without a host.
    #[serde(rename = "OS-EXT-SRV-ATTR:instance_name")]
    domain: Option<String>,
    host_status: Option<String>,
    fault: Option<Fault>,
    created: String,
}

#[derive(Deserialize)]
pub struct Flavor {
    pub original_name: String,
    vcpus: u64,
    ram: u64,
}

#[derive(Deserialize)]
struct Address {
    addr: String,
    #[serde(default, rename = "OS-EXT-IPS:type")]
    kind: String,
}

#[derive(Deserialize)]
struct Group {
    name: String,
}

#[derive(Deserialize)]
struct Fault {
    code: Option<u64>,
    message: String,
}

impl Server {
    pub fn image(&self) -> Option<Id> {
        self.image["id"].as_str().map(|id| Id(id.to_owned()))
    }

    /// The image that its root disk was created from, whether that disk is local or a volume.
    pub async fn own_image(&self, cx: &Context) -> Result<Option<Id>> {
        Ok(match disks::root_volume(cx).await? {
            Some(volume) => Volume::get(cx, &volume).await?.image(),
            None => self.image(),
        })
    }

    /// The status, unless its host is down and cannot confirm it.
    pub fn known_status(&self) -> &str {
        if self.is_host_down() { HOST_DOWN } else { &self.status }
    }

    fn is_host_down(&self) -> bool {
        let fault_code = self.fault.as_ref().and_then(|fault| fault.code);
        kodiak_launch::is_host_down(&self.status, self.host_status.as_deref(), fault_code)
    }

    /// Earlier releases accepted the key on a server with a local root disk, where it has no effect.
    fn is_highly_available(&self) -> bool {
        let is_marked = self.metadata.get(HIGHLY_AVAILABLE).is_some_and(|it| it.eq_ignore_ascii_case("true"));
        is_marked && self.image().is_none()
    }

    fn host_cell(&self) -> Cell {
        self.host.as_deref().map_or(Cell::Empty, |host| Cell::Link(machines::link(host)))
    }

    fn schedule(&self) -> Schedule {
        Schedule::of(&SERVERS, &self.metadata)
    }

    /// Whether it is in one of these states and accepts an action.
    fn is_idle_in(&self, states: &[&str]) -> bool {
        self.task.is_none() && !self.locked && states.contains(&self.status.as_str())
    }
}

impl From<Server> for View {
    fn from(server: Server) -> View {
        let is = |states: &[&str]| server.is_idle_in(states);
        let image = match server.image() {
            Some(id) => Cell::Reference(&IMAGES, id),
            None => Cell::reference(&ROOT_IMAGES, server.volumes.first().map(|volume| volume.id.clone())),
        };
        let is_transitional = Badge::of(&server.status).tone == Tone::Busy;
        let shown = server
            .task
            .as_deref()
            .filter(|task| !is_transitional && !server.is_host_down() || *task == "deleting")
            .unwrap_or(server.known_status());
        let addresses = |floating: bool| {
            let all = server.addresses.values().flatten();
            Cell::lines(all.filter(|it| (it.kind == "floating") == floating).map(|it| it.addr.clone()))
        };
        let groups: Vec<&str> = server.security_groups.iter().map(|group| group.name.as_str()).collect();
        let mut view = View::new(server.named.clone()).status(shown);
        if server.domain.is_some() {
            view = view.column(t("Host"), server.host_cell());
        }
        view.column(t("HA"), server.is_highly_available())
            .column(t("Private IP"), addresses(false))
            .column(t("Floating IP"), addresses(true))
            .column(t("Flavor"), server.flavor.original_name.clone())
            .column(t("Image"), image)
            .fact(t("Created"), Cell::time(server.created.clone()))
            .fact(t("Error"), server.fault.as_ref().map(|fault| fault.message.clone()))
            .fact(t("vCPUs"), server.flavor.vcpus.to_string())
            .fact(t("Memory"), mebibytes(server.flavor.ram))
            .fact(t("Key pair"), Cell::reference(&KEYPAIRS, server.key_name.clone()))
            .fact(t("Security groups"), groups.join(", "))
            .fact(t("Zone"), server.zone.clone())
            .fact(t("Locked"), server.locked)
            .link(Link::new(t("Console"), SERVERS.href(&server.named.id) + "/console"))
            .only_if(is(&["VERIFY_RESIZE"]), &["confirm_resize", "revert_resize"])
            .only_if(is(&["SHUTOFF"]), &["start"])
            .only_if(is(&["ACTIVE"]), &["stop", "pause"])
            .only_if(is(&["ACTIVE", "ERROR"]), &["reboot"])
            .only_if(is(&["PAUSED"]), &["unpause"])
            .only_if(is(&["ACTIVE", "PAUSED", "SHUTOFF"]), &["migrate"])
            .only_if(is(&["SUSPENDED"]), &["resume"])
            .only_if(is(&["SHELVED", "SHELVED_OFFLOADED"]), &["unshelve"])
            .only_if(
                is(&["ACTIVE", "SHUTOFF"]),
                &["shelve", "snapshot", "back_up", "resize", "rebuild", "attach_volume", "add_floating_ip"],
            )
            .only_if(!server.locked, &["lock", "schedule", "availability", "delete"])
            .only_if(server.locked, &["unlock"])
            .metadata(
                server.metadata.into_iter().filter(|(key, _)| key != SCHEDULE && key != HIGHLY_AVAILABLE),
            )
    }
}

/// Administrators have a second tab, with the servers of all projects.
pub async fn list_page(cx: Context) -> Result<Page> {
    let is_all = cx.param("tab") == "all";
    let mut page = if is_all {
        let empty = if cx.param("q").is_empty() { SERVERS.empty } else { t("Nothing matches your search.") };
        let mut page =
            Page::new(SERVERS.title).block(&all_projects::page(&cx).await?.empty(SERVERS.icon, empty));
        page.search = Some(t("Search by name"));
        page
    } else {
        list_page_of(&SERVERS, cx.clone()).await?
    };
    if cx.session.is_admin {
        page.tabs = vec![
            Link::new(t("This project"), SERVERS.crumb().href).current(!is_all),
            Link::new(t("All projects"), all_projects::HREF).current(is_all),
        ];
    }
    Ok(page)
}

async fn launch(cx: Context) -> Result<Form> {
    super::launch::form(&cx, &Id::default()).await
}

async fn lead(cx: Context) -> Result<Vec<Html>> {
    let server: Server = SERVERS.get(&cx).await?;
    let (failure, protection, connect) = tokio::join!(
        backups::failure(&cx, &server),
        disks::protection_card(&cx, &server),
        super::launch::connect_card(&cx, server.image())
    );
    Ok(failure?.into_iter().chain(protection).chain(connect).collect())
}

async fn related(cx: Context) -> Result<Vec<Html>> {
    let server: Server = SERVERS.get(&cx).await?;
    let (disks, points, usage) = tokio::join!(
        disks::table(&cx, &server),
        restore_points::recent(&cx, &server),
        usage::charts(&cx, &server)
    );
    let tables = [section(t("Disks"), disks), section(t("Snapshots and backups"), points)];
    Ok(tables.into_iter().chain(usage).collect())
}

/// An outage of the image or volume service must not take the server's page down.
fn section(title: Text, table: Result<Table>) -> Html {
    table.map_or_else(|error| Html::of(&Facts::failed(title, &error)), |table| Html::of(&table))
}

async fn log(cx: Context) -> Result<Vec<Html>> {
    let call = action_call(&cx).json(json!({ "os-getConsoleOutput": { "length": LOG_LINES } }));
    let output: String = cx.fetch(call, "output").await.map_err(|error| {
        error.explain(StatusCode::FORBIDDEN, t("Only the project's members can read the log."))
    })?;
    if output.is_empty() {
        return Ok(vec![Html::of(&Notice {
            tone: Tone::Neutral,
            text: t("The server has not written to its serial console yet.").into(),
        })]);
    }
    Ok(vec![Html::of(&Code::new(t("Last 500 lines of the serial console"), without_escapes(&output)))])
}

/// Removes a terminal's colour and cursor sequences.
fn without_escapes(output: &str) -> String {
    let mut pieces = output.split("\x1b[");
    let first = pieces.next().unwrap_or_default();
    let rest =
        pieces.map(|piece| piece.split_once(|c: char| c.is_ascii_alphabetic()).map_or("", |(_, text)| text));
    std::iter::once(first)
        .chain(rest)
        .flat_map(str::chars)
        .filter(|c| !c.is_control() || matches!(c, '\n' | '\t'))
        .collect()
}

/// The compute service's noVNC page. It runs in a frame of another origin, without access to the session.
#[derive(Template)]
#[template(path = "console.html")]
struct Console {
    url: String,
    /// The page is on the dashboard's own port, so only the sandbox gives it another origin.
    is_local: bool,
}

#[derive(Deserialize)]
struct RemoteConsole {
    url: String,
}

pub async fn console(cx: Context) -> Result<Page> {
    let mut page = detail_frame(&cx, &SERVERS, &SERVERS.view_of(&cx, &cx.id()).await?);
    let call = Nova.post(format!("/servers/{}/remote-consoles", cx.id()));
    let call = call.json(json!({ "remote_console": { "protocol": "vnc", "type": "novnc" } }));
    let (path, url) =
        match cx.fetch::<RemoteConsole>(call, "remote_console").await {
            Ok(RemoteConsole { url }) => {
                (cx.app.node.console_path(&url), reqwest::Url::parse(&url).map_err(Error::unexpected)?)
            }
            Err(error) => {
                return Ok(page.block(&error.explain(
                    StatusCode::CONFLICT,
                    t("The console is available while the server is running."),
                )));
            }
        };
    let is_local = path.is_some();
    page.frame_origin = Some(if is_local { "'self'".into() } else { url.origin().ascii_serialization() });
    Ok(page.block(&Console { url: path.unwrap_or_else(|| url.into()), is_local }))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_log_loses_terminal_sequences() {
        assert_eq!(super::without_escapes("[\x1b[0;32m OK \x1b[0m] up\r\n\x1b["), "[ OK ] up\n");
    }
}
