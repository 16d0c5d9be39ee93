//! The administrator's tables of servers: whose they are, where they run, and what they use.

use super::usage::{self, Samples};
use super::{HOST_DOWN, SERVERS, Server};
use crate::api::Call;
use crate::context::Context;
use crate::error::Result;
use crate::i18n::t;
use crate::pages::projects::PROJECTS;
use crate::pages::usage::{cpu_cell, memory_cell, traffic_cells};
use crate::resource::{View, resolve};
use crate::ui::{Badge, Cell, Link, PAGE_SIZE, Pager, Row, Table};

pub const HREF: &str = "/servers?tab=all";

/// Where the servers of a table are.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Place {
    Anywhere,
    LiveHost,
    /// The compute service can take a minute longer to notice that.
    DeadHost,
}

fn list(cx: &Context) -> Call {
    SERVERS.list(cx).query("all_tenants", "true")
}

/// One page, the newest first.
pub async fn page(cx: &Context) -> Result<Table> {
    let call = list(cx).query("name", cx.param("q")).query("marker", Pager::marker(cx));
    let call = call.query("limit", (PAGE_SIZE + 1).to_string());
    let mut servers: Vec<Server> = cx.fetch(call, SERVERS.many).await?;
    let pager = Pager::cut(cx, &mut servers, |server| server.named.id.0.clone());

    let mut table = measured(cx, servers).await;
    table.pager = pager;
    Ok(table)
}

pub async fn newest(cx: &Context, limit: usize) -> Result<Table> {
    let servers = cx.fetch(list(cx).query("limit", limit.to_string()), SERVERS.many).await?;
    Ok(measured(cx, servers).await)
}

/// The busiest first.
pub async fn on_host(cx: &Context, host: &str, place: Place, samples: &Samples) -> Result<Table> {
    let mut servers: Vec<Server> = SERVERS.all(cx, &[("all_tenants", "true"), ("host", host)]).await?;
    // Idle servers keep their order from one refresh to the next.
    let tens = |server: &Server| samples.get(&server.named.id).map(|it| (it.cpu_percent / 10.0) as u8);
    servers.sort_by(|one, other| tens(other).cmp(&tens(one)).then(one.named.name.cmp(&other.named.name)));
    Ok(table(cx, servers, place, samples).await)
}

async fn measured(cx: &Context, servers: Vec<Server>) -> Table {
    let samples = usage::latest(cx, servers.iter().map(|it| it.named.id.0.as_str()).collect()).await;
    table(cx, servers, Place::Anywhere, &samples).await
}

async fn table(cx: &Context, servers: Vec<Server>, place: Place, samples: &Samples) -> Table {
    let mut columns = vec![t("Name"), t("Status"), t("Project")];
    columns.extend((place == Place::Anywhere).then_some(t("Host")));
    columns.push(t("HA"));
    if !samples.is_empty() {
        columns.extend([t("CPU"), t("Memory"), t("Disk"), t("Network")]);
    }

    let rows = servers.into_iter().map(|server| row(cx, server, place, samples));
    let mut table = Table::new(t("Servers"), columns).rows(rows);
    resolve(cx, table.cells()).await;
    table
}

fn row(cx: &Context, server: Server, place: Place, samples: &Samples) -> Row {
    let mut cells = vec![Cell::reference(&PROJECTS, server.tenant_id.clone())];
    cells.extend((place == Place::Anywhere).then(|| server.host_cell()));
    cells.push(server.is_highly_available().into());
    if !samples.is_empty() {
        let sample = samples.get(&server.named.id);
        cells.extend([cpu_cell(sample), memory_cell(sample, server.flavor.ram << 20)]);
        cells.extend(traffic_cells(sample));
    }

    let view = View::from(server);
    let name = Cell::Link(Link::new(view.name.clone(), SERVERS.href(&view.id)));
    let status = if place == Place::DeadHost { Some(Badge::of(HOST_DOWN)) } else { view.status.clone() };
    let first = [name, status.map_or(Cell::Empty, Cell::Badge)];
    Row::new(&view.name, first.into_iter().chain(cells)).menu(SERVERS.menu(cx, &view))
}
