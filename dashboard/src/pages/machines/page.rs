//! The page of one machine.

use futures_util::future::OptionFuture;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::{Fleet, Machine, host_usage, maintenance, outage};
use crate::api::Service::Admin;
use crate::api::encode;
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::{Text, t};
use crate::pages::health::{self, OPERATIONS};
use crate::pages::hosts::{self, HYPERVISORS, Host};
use crate::pages::servers::Samples;
use crate::pages::servers::all_projects::{self, Place};
use crate::pages::usage::{self, cpu_cell, memory_cell};
use crate::status::Usage;
use crate::ui::{Button, Cell, Facts, Html, Link, Meter, Page, count, gibibytes, mebibytes};

/// What can be done with a machine in its present state. Its page and its row in the list both offer these.
pub(super) fn actions(machine: &Machine) -> Vec<Button> {
    let mut actions = Vec::new();
    if let Some(host) = &machine.host {
        let button = |action| HYPERVISORS.button(action, &[("id", &host.id.0)]);
        actions.extend((host.is_up() && !machine.is_down()).then(|| button("drain")));
        actions.extend(host.is_disabled().then(|| button("enable")));
    }
    if machine.node.is_some() && !machine.is_down() {
        actions.push(OPERATIONS.button("add_disk", &[("node", &machine.name)]));
    }
    actions
}

pub async fn page(cx: Context) -> Result<Page> {
    let mut fleet = Fleet::get(&cx).await?;
    let hosts_error = fleet.hosts_error.take();
    let Some(machine) = fleet.find(cx.param("id")) else {
        return Err(hosts_error.unwrap_or_else(Error::not_found));
    };

    let host = machine.host.as_ref();
    let (current, history, drain, servers) = tokio::join!(
        machine.current_usage(&cx),
        history(&cx, machine),
        OptionFuture::from(host.map(|host| hosts::latest_drain(&cx, host))),
        OptionFuture::from(host.map(|host| servers(&cx, machine, host)))
    );

    // The summary agrees with the charts, unless those have the averages of ten minutes.
    let latest = match &history {
        Some(Ok(usage)) if cx.param("period") != "day" => Some(usage),
        _ => current.as_ref(),
    };

    let mut page = Page::new(&machine.name);
    page.crumbs = vec![Link::new(t("Machines"), "/machines")];
    page.status = Some(machine.status());
    page.shortcuts = actions(machine);
    page.blocks = match machine.is_down() {
        true => outage::losses(machine),
        false => vec![Html::of(&summary(machine, latest))],
    };
    if !machine.is_down() && fleet.assessment.machines.len() > 1 {
        let (buttons, card) = maintenance::controls(&cx, machine).await;
        page.shortcuts.extend(buttons);
        page.blocks.extend(card);
    }
    page.blocks.extend(drain.transpose()?.flatten());
    page.blocks.extend(servers);
    page.blocks.extend(hosts_error.map(|error| Html::of(&Facts::failed(t("Servers"), &error))));
    page.blocks.extend(machine.is_down().then(|| outage::remaining_cloud(&fleet.assessment)));
    page.blocks.extend(history.map(|usage| usage::charts(&cx, usage)));
    if let Some(disks) = health::disks_of(&machine.name, &fleet.assessment) {
        let position = if machine.has_failed_disk { 1 } else { page.blocks.len() };
        page.blocks.insert(position, disks);
    }
    Ok(page)
}

/// `None` for a machine that is down.
async fn history(cx: &Context, machine: &Machine) -> Option<Result<Usage>> {
    let period = cx.param("period");
    match (&machine.node, &machine.host) {
        _ if machine.is_down() => None,
        (None, Some(host)) => Some(host_usage(cx, host, period).await.map(|usage| usage.machine)),
        _ => {
            let call = Admin.get(format!("/nodes/{}/usage", encode(&machine.name))).query("period", period);
            Some(usage::fetch(cx, call, "").await)
        }
    }
}

async fn servers(cx: &Context, machine: &Machine, host: &Host) -> Html {
    let (place, samples) = match host.is_up() && !machine.is_down() {
        true => (Place::LiveHost, host_usage(cx, host, "now").await.map(|it| it.servers).unwrap_or_default()),
        false => (Place::DeadHost, Samples::new()),
    };
    match all_projects::on_host(cx, host.name(), place, &samples).await {
        Ok(table) => Html::of(&table.empty("", t("This host has no servers.")).section([])),
        Err(error) => Html::of(&Facts::failed(t("Servers"), &error)),
    }
}

fn summary(machine: &Machine, usage: Option<&Usage>) -> Facts {
    let mut facts = usage.map(usage_facts).unwrap_or_default();
    if let Some(host) = &machine.host {
        let meters = [
            (t("Allocated vCPUs"), host.vcpus_used, host.vcpus, count as fn(u64) -> String),
            (t("Allocated memory"), host.memory_mb_used, host.memory_mb, mebibytes),
            (t("Allocated local disk"), host.local_gb_used, host.local_gb, gibibytes),
        ];
        facts
            .extend(meters.map(|(label, used, all, format)| {
                (label, Cell::Meter(Meter::new(label, used, all, format)))
            }));
        facts
            .push((t("Host name"), Some(host.name().to_owned()).filter(|name| *name != machine.name).into()));
        facts.push((t("Disabled because"), host.service.disabled_reason.clone().into()));
    }

    let node = machine.node.as_ref();
    let address = node.map_or_else(|| machine.host.as_ref()?.host_ip.clone(), |node| node.address.clone());
    facts.push((t("IP address"), Cell::lines(address)));
    facts.push((t("Version"), node.and_then(|node| node.version.clone()).into()));
    facts.push((t("Roles"), machine.roles_cell()));
    facts.retain(|(_, cell)| !matches!(cell, Cell::Empty));
    Facts::new(t("Summary"), facts).section([])
}

fn usage_facts(usage: &Usage) -> Vec<(Text, Cell)> {
    let sample = usage.samples.last();
    let [one, five, fifteen] = usage.load;
    let load = format!("{one:.2}, {five:.2}, {fifteen:.2} ({})", t("{} CPUs").with(usage.cpus));
    let booted =
        OffsetDateTime::from_unix_timestamp(usage.booted).ok().and_then(|it| it.format(&Rfc3339).ok());
    vec![
        (t("CPU"), cpu_cell(sample)),
        (t("Memory"), memory_cell(sample, usage.memory_total)),
        (t("Load average"), load.into()),
        (t("Booted"), Cell::time(booted)),
    ]
}
