//! Compares the kernel with the desired state, and removes the differences.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::frames::{self, TABLE};
use super::links::{self, BRIDGE, Plan};
use super::numbers::Numbers;
use super::{State, connections, dhcp, files, forwarding};
use crate::error::Result;
use crate::ports::device_name;
use crate::{Host, tap_name};

const STATE: &str = "state.json";
const NUMBERS: &str = "numbers.json";
const STATUSES: &str = "statuses.json";
/// The rules that were last loaded, and how the kernel then listed them.
const RULES: &str = "rules.nft";
const LISTING: &str = "listing.nft";

const FAMILIES: [&str; 3] = ["arp", "bridge", "inet"];
const LIST_RULES: &str =
    r#"for family in arp bridge inet; do nft list table "$family" "$1" || echo missing; done"#;

/// The outcome for one port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Status {
    Active,
    Disabled,
    Unplugged,
    Failed(String),
}

type Statuses = BTreeMap<String, Status>;

/// The outcome of the last [`apply`], by port id.
pub(super) fn statuses(host: &Host) -> Statuses {
    files::load(host, STATUSES).unwrap_or_default()
}

/// Applies `new`, or else the last state. Without either it changes nothing. A failure to apply the state is logged,
/// and recorded in the ports' statuses.
pub(super) async fn apply(host: &Host, new: Option<&State>) -> Result<()> {
    // The lock also keeps `Host::stop` from missing a DHCP server.
    let _lock = host.folder().lock().await?;
    host.namespace()?;
    host.folder().create(files::FOLDER)?;
    if let Some(state) = new {
        files::save(host, STATE, state)?;
    }
    let Some(state) = files::load::<State>(host, STATE) else { return Ok(()) };
    let new = converge(host, &state).await.unwrap_or_else(|error| {
        let ports = state.networks.values().flat_map(|network| network.ports.keys());
        ports.map(|port| (port.clone(), Status::Failed(error.to_string()))).collect()
    });
    let old = statuses(host);
    for (port, status) in new.iter().filter(|(port, status)| old.get(*port) != Some(*status)) {
        if let Status::Failed(reason) = status {
            tracing::warn!(%port, %reason, "failed to configure a port");
        }
    }
    files::save(host, STATUSES, &new)
}

async fn converge(host: &Host, state: &State) -> Result<Statuses> {
    load_rules(host, state).await?;
    let mut problems = dhcp::apply(host, state, &links::list(host).await?).await?;
    let mut devices = links::list(host).await?;
    let Plan { commands, problems: uplinks, .. } = Plan::new(host, &devices, state);
    problems.extend(uplinks);
    // A command also fails if its tap has just been removed, so the result is judged from the devices.
    let failure = files::run_batch(host, "ip", &commands).await.err();
    if !commands.is_empty() {
        devices = links::list(host).await?;
    }
    if let Err(error) = forwarding::apply(host, state, &devices).await {
        tracing::warn!(%error, "failed to update forwarding entries; retrying");
    }
    let remaining = Plan::new(host, &devices, state).commands;
    let mut statuses = Statuses::new();
    for (id, network) in &state.networks {
        let bridge = device_name(BRIDGE, id);
        let is_incomplete = remaining.iter().any(|command| command.contains(&bridge));
        let failure = failure.as_ref().filter(|_| is_incomplete).map(ToString::to_string);
        let problem = problems.remove(id).or(failure);
        for (port_id, port) in &network.ports {
            let status = match (&problem, devices.get(&tap_name(port_id))) {
                _ if !port.is_enabled => Status::Disabled,
                (Some(problem), _) => Status::Failed(problem.clone()),
                (None, Some(tap)) if tap.is_attached(&bridge) => Status::Active,
                (None, _) => Status::Unplugged,
            };
            statuses.insert(port_id.clone(), status);
        }
    }
    Ok(statuses)
}

/// Replaces the tables in one transaction. If that fails, the previous rules stay in force. If those have been changed
/// or removed, every tap is disconnected.
async fn load_rules(host: &Host, state: &State) -> Result<()> {
    let mut numbers: Numbers = files::load(host, NUMBERS).unwrap_or_default();
    numbers.assign(state)?;
    files::save(host, NUMBERS, &numbers)?;
    let ports = numbers.enabled_ports(state);
    let reset = FAMILIES.map(|family| format!("table {family} {TABLE}; delete table {family} {TABLE}\n"));
    let rules = reset.concat() + &frames::tables(&ports) + &connections::table(state, &numbers, &ports);
    let is_intact = files::read(host, LISTING) == Some(list_rules(host).await?);
    if is_intact && files::read(host, RULES).as_ref() == Some(&rules) {
        return Ok(());
    }
    if let Err(error) = files::run(host, "nft", &["-f", "-"], &rules).await {
        if !is_intact {
            let devices = links::list(host).await?;
            let commands = Plan::new(host, &devices, &State::default()).commands;
            files::run_batch(host, "ip", &commands).await?;
        }
        return Err(error);
    }
    let listing = list_rules(host).await?;
    files::write(host, RULES, &rules)?;
    files::write(host, LISTING, &listing)
}

async fn list_rules(host: &Host) -> Result<String> {
    host.namespace()?.script("nft", LIST_RULES, &[TABLE]).await
}
