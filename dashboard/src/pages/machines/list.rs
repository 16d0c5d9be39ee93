//! The list of machines.

use futures_util::future::join_all;

use super::{Fleet, Machine, link, page};
use crate::context::Context;
use crate::error::Result;
use crate::i18n::t;
use crate::pages::usage::{cpu_cell, memory_cell, traffic_cells};
use crate::ui::{Cell, Facts, Page, Pager, Row, Table, Tone, count};

pub async fn list(cx: Context) -> Result<Page> {
    let Fleet { mut machines, hosts_error, .. } = Fleet::get(&cx).await?;
    let has_hosts = machines.iter().any(|machine| machine.host.is_some());
    machines.sort_by_cached_key(|it| (it.status().tone != Tone::Bad, it.name.clone()));

    let mut columns = vec![t("Name"), t("Status"), t("Roles")];
    columns.extend(has_hosts.then_some(t("Servers")));
    columns.extend([t("CPU"), t("Memory"), t("Disk"), t("Network")]);
    let mut table = Table::new(t("Machines"), columns);
    table.pager = Pager::cut_whole(&cx, &mut machines, |machine| machine.name.clone());
    table.rows = join_all(machines.iter().map(|machine| row(&cx, machine, has_hosts))).await;

    let page = Page::new(t("Machines")).block(&table);
    Ok(match hosts_error {
        Some(error) => page.block(&Facts::failed(t("Hypervisors"), &error)),
        None => page,
    })
}

async fn row(cx: &Context, machine: &Machine, has_hosts: bool) -> Row {
    let usage = machine.current_usage(cx).await.unwrap_or_default();
    let sample = usage.samples.last();

    let mut cells =
        vec![Cell::Link(link(&machine.name)), Cell::Badge(machine.status()), machine.roles_cell()];
    cells.extend(has_hosts.then(|| machine.host.as_ref().map(|host| count(host.running_vms)).into()));
    cells.extend([cpu_cell(sample), memory_cell(sample, usage.memory_total)]);
    cells.extend(traffic_cells(sample));
    Row::new(&machine.name, cells).menu(page::actions(machine))
}
