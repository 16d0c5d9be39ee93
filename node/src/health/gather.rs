//! Collects the facts that an assessment needs from the running nodes.

use std::path::Path;

use anyhow::Result;
use kodiak_storage_api::Placement;
use kodiak_storage_node::repair::survey::Survey;

use super::Node;
use super::replicas::Inventory;
use crate::config::settings::Settings;
use crate::local::{self, Request};
use crate::operator::Operator;
use crate::output::complain;
use crate::placement;
use crate::query::Query;

/// The newest rings, and the report of each node. Blocks, for some seconds if replicas differ.
pub fn gather(folder: &Path, settings: &Settings) -> Result<(Placement, Vec<Node>)> {
    let Some(home) = &settings.cluster.folder else { return standalone(folder, settings) };
    let address = crate::config::running::endpoints(folder).and_then(|endpoints| endpoints.cluster);
    let mut operator = Operator::at(home, &settings.cluster, address)?;
    // With every node down, the stored map has to do.
    let _ = operator.refresh();
    for name in settings.cluster.peers.keys().filter(|name| operator.map().member(name).is_none()) {
        complain(format_args!("Warning: cluster.peers names {name}, which is not a member."));
    }
    members(&operator, settings)
}

/// Like [`gather`], inside a running node.
pub fn gather_in_node(folder: &Path, settings: &Settings) -> Result<(Placement, Vec<Node>)> {
    match &settings.cluster.folder {
        Some(home) => members(&Operator::at(home, &settings.cluster, None)?, settings),
        None => standalone(folder, settings),
    }
}

fn standalone(folder: &Path, settings: &Settings) -> Result<(Placement, Vec<Node>)> {
    let status = local::ask(settings, &Request::Status)?.ok_or_else(|| "it is not running".into());
    anyhow::ensure!(
        status.is_ok() || crate::config::running::endpoints(folder).is_none(),
        "the running node does not respond to this release's commands. Restart it"
    );
    let node = Node {
        name: settings.cluster.node.clone(),
        devices: settings.storage.devices.len(),
        is_vacant: false,
        status,
    };
    let placement = placement::placement(settings)?;
    let mut nodes = vec![node];
    if let Some(scope) = Inventory::of(&placement, &nodes).survey_scope() {
        attach(&mut nodes, local::ask(settings, &Request::Survey(scope)).ok().flatten());
    }
    attach_emptied(&mut nodes, settings, &placement);
    Ok((placement, nodes))
}

/// Like [`gather`], by the map that the operator has.
pub fn members(operator: &Operator, settings: &Settings) -> Result<(Placement, Vec<Node>)> {
    let members = &operator.map().members;
    let statuses = operator.statuses();
    let operator = operator.skipping_failed(&statuses);
    let responses = statuses.into_iter().zip(operator.holdings()).zip(operator.reports());
    let nodes = members.iter().zip(responses).map(|(member, ((status, holdings), report))| {
        let status = status.and_then(|it| {
            Ok(local::Status {
                devices: it.devices,
                holdings: holdings?.1,
                report,
                ..local::Status::default()
            })
        });
        Node {
            name: member.name.clone(),
            devices: member.devices.len(),
            is_vacant: member.is_vacant(),
            status,
        }
    });
    let mut nodes: Vec<Node> = nodes.collect();
    let placement = operator.map().placement(placement::key(settings)?)?;

    if let Some(scope) = Inventory::of(&placement, &nodes).survey_scope() {
        let mut running: Vec<_> =
            members.iter().zip(&nodes).filter(|(_, node)| node.status.is_ok()).collect();
        running.sort_by_key(|(member, _)| member.name != operator.node);
        let survey =
            running.iter().find_map(|(member, _)| operator.query(member, Query::Survey(scope.clone())));
        attach(&mut nodes, survey);

        // A node may have stopped during the survey.
        for (node, report) in nodes.iter_mut().zip(operator.reports()) {
            if let Ok(status) = &mut node.status {
                status.report = report;
            }
        }
    }
    attach_emptied(&mut nodes, settings, &placement);
    Ok((placement, nodes))
}

fn attach_emptied(nodes: &mut [Node], settings: &Settings, placement: &Placement) {
    // A node that hangs would delay the verdict again.
    if let Some(Ok(status)) =
        nodes.iter_mut().find(|it| it.name == settings.cluster.node).map(|it| &mut it.status)
    {
        status.emptied = super::emptied_trees(settings, placement);
    }
}

fn attach(nodes: &mut [Node], survey: Option<Survey>) {
    if let Some(status) = nodes.iter_mut().find_map(|node| node.status.as_mut().ok()) {
        status.survey = survey;
    }
}
