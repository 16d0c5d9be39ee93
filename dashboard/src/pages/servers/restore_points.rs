//! A server's own snapshots and backups, and rolling it back to one.

use serde::Deserialize;
use serde_json::json;

use super::{SERVERS, Server, backups, disks};
use crate::api::Named;
use crate::api::Service::Nova;
use crate::context::Context;
use crate::error::{Error, Result, optional};
use crate::i18n::{Text, t};
use crate::pages::images::IMAGES;
use crate::pages::launch::server_command;
use crate::pages::server_actions::action_call;
use crate::ui::{
    Badge, Button, Cell, Facts, Field, Form, Html, Link, Pager, Row, Table, Tone, gibibytes, quote,
};

/// Rows on the server's Overview tab.
const RECENT: usize = 5;

#[derive(Deserialize)]
struct RestorePoint {
    #[serde(flatten)]
    named: Named,
    kind: String,
    status: String,
    created_at: String,
    protected: bool,
    size_gib: u64,
    devices: Vec<String>,
}

impl RestorePoint {
    fn is_backup(&self) -> bool {
        self.kind == "backup"
    }

    fn kind_label(&self) -> Text {
        if self.is_backup() { t("Backup") } else { t("Snapshot") }
    }

    fn menu(&self) -> Vec<Button> {
        let id = [("id", self.named.id.0.as_str())];
        let mut menu = Vec::new();
        if self.status == "available" {
            let label = if self.is_backup() { t("Restore to new server") } else { t("Launch server") };
            menu.push(Button { label, ..IMAGES.button("launch", &id) });
        }
        if self.status != "creating" && !self.protected {
            menu.push(match self.is_backup() {
                true => SERVERS.button("delete_backup", &id),
                false => IMAGES.button("delete", &id),
            });
        }
        menu
    }

    fn row(&self, server: &Server) -> Row {
        let status = match self.status.as_str() {
            "incomplete" => Badge::new(t("Incomplete"), Tone::Bad),
            other => Badge::of(other),
        };
        let cells = [
            Cell::Link(Link::new(self.named.label(), IMAGES.href(&self.named.id))),
            self.kind_label().into(),
            Cell::Badge(status),
            gibibytes(self.size_gib).into(),
            Cell::time(self.created_at.clone()),
        ];
        let row = Row::new(self.named.label(), cells).menu(self.menu());

        let is_ready = server.is_idle_in(&["ACTIVE", "SHUTOFF", "PAUSED", "SUSPENDED", "ERROR"]);
        let params = [("id", server.named.id.0.as_str()), ("image", self.named.id.0.as_str())];
        if is_ready && self.status == "available" {
            row.button(SERVERS.button("roll_back", &params))
        } else {
            row
        }
    }
}

/// The newest first. `None` if the compute service lacks the route, as Nova and older versions do.
async fn fetch(cx: &Context) -> Result<Option<Vec<RestorePoint>>> {
    optional(cx.fetch(Nova.get(format!("/servers/{}/os-restore-points", cx.id())), "restore_points").await)
}

fn table(server: &Server, points: Option<&[RestorePoint]>) -> Table {
    let empty = match points {
        Some(_) => t("Take a snapshot before a risky change. You can then roll back in one step."),
        None => t("This server's snapshots and backups are under Images."),
    };
    let actions = ["snapshot", "back_up"].into_iter().filter(|_| server.is_idle_in(&["ACTIVE", "SHUTOFF"]));
    Table::new(t("Snapshots and backups"), [t("Name"), t("Type"), t("Status"), t("Disk size"), t("Created")])
        .empty("", empty)
        .wrapping()
        .rows(points.into_iter().flatten().map(|point| point.row(server)))
        .section(actions.map(|action| SERVERS.button(action, &[("id", server.named.id.0.as_str())])))
}

pub async fn recent(cx: &Context, server: &Server) -> Result<Table> {
    let points = fetch(cx).await?;
    let mut table = table(server, points.as_deref());
    if table.rows.len() > RECENT {
        table.rows.truncate(RECENT);
        table.more = Some(Link::new(t("Show all"), backups::tab_href(cx)));
    }
    Ok(table)
}

pub async fn tab(cx: Context) -> Result<Vec<Html>> {
    let server: Server = SERVERS.get(&cx).await?;
    let (failure, card, points) =
        tokio::join!(backups::failure(&cx, &server), disks::protection_card(&cx, &server), fetch(&cx));

    let mut points = points?;
    let pager = points.as_mut().map(|all| Pager::cut_whole(&cx, all, |point| point.named.id.0.clone()));
    let mut table = table(&server, points.as_deref());
    table.pager = pager.unwrap_or_default();
    Ok([failure?, card, Some(Html::of(&table))].into_iter().flatten().collect())
}

/// The parameter `image` is the id of the snapshot or backup.
pub async fn roll_back(cx: Context) -> Result<Form> {
    let (server, points, command) =
        tokio::try_join!(SERVERS.get::<Named>(&cx), fetch(&cx), server_command(&cx, "server rollback"))?;
    let point = points.into_iter().flatten().find(|point| point.named.id.0 == cx.param("image"));
    let point = point.ok_or_else(Error::not_found)?;

    let facts = [
        (t("Name"), Cell::from(point.named.label().to_owned())),
        (t("Created"), Cell::time(point.created_at.clone())),
        (t("Disks"), Cell::code(point.devices.join(", "))),
    ];
    let root_only = Field::check("root_only", t("Roll back only the root disk"), false);
    let command = format!("{command} {}", quote(&point.named.id.0));
    let call = action_call(&cx);
    Ok(Form::about(t("Roll back"), server.label())
        .warning(t("Everything written to these disks since then is lost. Volumes that were attached or detached since then do not change. A running server restarts. It keeps its addresses, settings and later snapshots."))
        .fields((point.devices.len() > 1).then_some(root_only))
        .content(&Facts::new(point.kind_label(), facts).section([]))
        .computed_command(move |input| command + if input.is_checked("root_only") { " --root-only" } else { "" })
        .request(move |input| {
            let rollback = json!({ "image_id": point.named.id, "root_only": input.is_checked("root_only") });
            call.json(json!({ "kodiak:rollback": rollback }))
        }))
}
