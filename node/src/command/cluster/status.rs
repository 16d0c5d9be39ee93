//! `kodiak cluster status`.

use std::collections::HashSet;
use std::path::Path;

use anyhow::Result;
use clap::Args;
use kodiak_cluster::message::NodeStatus;
use kodiak_cluster::{ClusterMap, Member, MemberState, change};
use serde_json::{Value, json};
use time::OffsetDateTime;

use super::dispersion::describe_lost_quorum;
use crate::command::{Command, Context, Effect, Outcome};
use crate::config::settings::Settings;
use crate::dispersion::partitions_without_quorum;
use crate::operator::Operator;
use crate::output::say;
use crate::placement;
use crate::report::{Location, Report};
use crate::text::printable;

const EXAMPLES: &str = "Examples:
  kodiak cluster status --data /srv/kodiak
  kodiak cluster status --data /srv/kodiak --jobs      include background jobs
  kodiak cluster status --data /srv/kodiak --json";

/// Show node health, map epochs, devices, certificate expiry, ring balance and dispersion.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Status {
    /// Show each device's background jobs, with their progress and the result of the last pass. A cluster's JSON
    /// always has them.
    #[arg(long)]
    jobs: bool,
}

impl Command for Status {
    const NAME: &'static str = "cluster status";

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let settings = context.settings()?;
        let (status, text) = match settings.cluster.folder {
            Some(_) => cluster(context.folder(), &settings, self.jobs)?,
            None => super::standalone::status(context.folder(), &settings, self.jobs)?,
        };
        say!("{text}");
        Outcome::of(status)
    }
}

pub fn gib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 30)
}

/// A device's directory and its physical disks.
pub fn place(location: &Location, has_failed: bool) -> String {
    printable(&format!("{} on {}", location.directory.display(), location.describe(has_failed)))
}

fn cluster(folder: &Path, settings: &Settings, with_jobs: bool) -> Result<(Value, String)> {
    let mut operator = Operator::open(folder)?;
    // With everybody down the map of this machine's disk has to do.
    let reached = operator.refresh().is_ok();
    let map = operator.map().clone();
    let mut text = format!("cluster {}, map {}", map.cluster, map.epoch);
    if !reached {
        text += " (cached on this node: cannot fetch the current map)";
    }
    let mut members = Vec::new();
    let statuses = operator.statuses();
    let responding = operator.skipping_failed(&statuses);
    let jobs = responding.jobs();
    let reports = responding.reports();
    let strangers = other_users(&responding);
    for (index, (member, status)) in map.members.iter().zip(&statuses).enumerate() {
        let partitions = change::partitions_of(&map, &member.name)?;
        text += &describe(member, status, &reports[index], partitions);
        members.push(member_json(member, status, &reports[index], partitions));
        if strangers.contains(&member.name) {
            text += "\n    USER CONFIGURATION DIFFERS: this node rejects logins from other nodes. Make [[user]] \
             and database.url in its kodiak.toml, and its identity.key, match theirs, then restart it";
        }
        if let Some(shown) = members.last_mut() {
            shown["voter"] = json!(map.voters().any(|voter| voter.name == member.name));
            shown["other_users"] = json!(strangers.contains(&member.name));
        }
        match (jobs.get(index), members.last_mut()) {
            (Some(Ok(jobs)), Some(member)) => {
                text.extend(with_jobs.then(|| super::jobs::describe(jobs)));
                member["jobs"] = super::jobs::json(jobs);
            }
            // Its status says so already.
            (Some(Err(_)) | None, _) | (_, None) => {}
        }
    }
    let mut rings = Vec::new();
    for (name, file, wanted) in map.rings() {
        let ring = file.builder()?;
        let dispersion = ring.dispersion();
        text += &format!(
            "\n{name} ring: {} of {}, {} partitions, balance {:.2}%, dispersion {:.2}%",
            ring.replicas(),
            crate::text::count(wanted.into(), "replica"),
            ring.partitions(),
            ring.balance(),
            dispersion.percent()
        );
        rings.push(json!({
            "ring": name, "replicas": ring.replicas(), "wanted_replicas": wanted, "partitions": ring.partitions(),
            "balance": ring.balance(), "dispersion": dispersion.percent(), "dispersion_report": dispersion,
        }));
    }
    let to_move = change::unsettled(&map)?;
    if to_move > 0 {
        text += &format!(
            "\nabout {to_move} replicas are still to be moved: each waits until the other replicas of its \
             partition are backfilled and reachable"
        );
    }
    let unavailable = unavailable_partitions(&map, settings, &statuses)?;
    text += &describe_lost_quorum(unavailable);
    let status = json!({
        "cluster": map.cluster.to_string(), "epoch": map.epoch.0, "reached": reached, "members": members, "rings": rings,
        "to_move": to_move, "unavailable_partitions": unavailable,
    });
    Ok((status, text))
}

/// Partitions that have lost their quorum to nodes that are down and devices that have failed.
fn unavailable_partitions(
    map: &ClusterMap,
    settings: &Settings,
    statuses: &[Result<NodeStatus, String>],
) -> Result<usize> {
    let mut usable = HashSet::new();
    for status in statuses.iter().flatten() {
        let working = status.devices.iter().filter(|device| !device.failed);
        usable.extend(working.map(|device| (status.name.as_str(), device.name.as_str())));
    }
    let placement = map.placement(placement::key(settings)?)?;
    let is_up = statuses.iter().flatten().any(|status| status.name == settings.cluster.node);
    let emptied = if is_up { crate::health::emptied_trees(settings, &placement) } else { Vec::new() };
    Ok(partitions_without_quorum(&placement, &emptied, |node, device| usable.contains(&(node, device))))
}

/// Members whose users are not those that most have; the first in the map decide a tie. Who does not answer, or runs a
/// version that cannot be asked, is none.
fn other_users(operator: &Operator) -> Vec<String> {
    let answers: Vec<_> = operator.settings().into_iter().map(Result::ok).collect();
    let known = || answers.iter().flatten();
    let has = |digest: &[u8; 32]| known().filter(|other| *other == digest).count();
    // The last of equals is taken: begin at the end.
    let Some(usual) = known().rev().max_by_key(|digest| has(digest)) else { return Vec::new() };
    let names = operator.map().members.iter().map(|member| member.name.clone());
    let differs = answers.iter().map(|answer| answer.as_ref().is_some_and(|digest| digest != usual));
    names.zip(differs).filter(|(_, differs)| *differs).map(|(name, _)| name).collect()
}

fn state(member: &Member) -> &'static str {
    match member.state {
        MemberState::Joining { .. } if member.is_stateless() => "active",
        MemberState::Joining { .. } => "joining",
        MemberState::Active => "active",
        MemberState::Draining => "draining",
    }
}

fn describe(
    member: &Member,
    status: &Result<NodeStatus, String>,
    report: &Report,
    partitions: u64,
) -> String {
    let holds = if member.is_stateless() {
        "no devices, no vote".to_owned()
    } else {
        format!("{partitions} partitions")
    };
    let head = format!(
        "\n{:10} {:8} {:21} region {} zone {}, {holds}",
        member.name,
        state(member),
        member.address.to_string(),
        member.region,
        member.zone
    );
    let status = match status {
        Err(problem) => return format!("{head}\n    down: {problem}"),
        Ok(status) => status,
    };
    let mut text = format!(
        "{head}\n    up, map {}, kodiak {}, certificate until {}",
        status.placed,
        status.version,
        day(status.certificate_expires)
    );
    for room in &status.devices {
        let own = member.devices.iter().find(|device| device.name == room.name);
        let weight =
            own.map_or_else(|| "not in the rings".to_owned(), |own| format!("weight {}", own.ring_weight()));
        let filling = match room.missing {
            0 => String::new(),
            missing => format!(", {missing} partitions to backfill"),
        };
        let failed = if room.failed { ", FAILED: see the node's log or /readyz" } else { "" };
        text += &format!(
            "\n    {:8} {:8.1} GiB free of {:.1}, {weight}{filling}{failed}",
            room.name,
            gib(room.available),
            gib(room.total)
        );
        if let Some(location) = report.locations.get(&room.name) {
            text += &format!("\n    {:8} {}", "", place(location, room.failed));
        }
    }
    text
}

fn day(seconds: i64) -> String {
    OffsetDateTime::from_unix_timestamp(seconds).map_or_else(|_| "?".into(), |time| time.date().to_string())
}

fn member_json(
    member: &Member,
    status: &Result<NodeStatus, String>,
    report: &Report,
    partitions: u64,
) -> Value {
    let mut value = json!({
        "name": member.name, "state": state(member), "address": member.address, "region": member.region,
        "zone": member.zone, "partitions": partitions, "up": status.is_ok(),
    });
    match status {
        Ok(status) => {
            // The map that its devices go by: what they lack, they lack by that.
            value["epoch"] = json!(status.placed.0);
            value["version"] = json!(status.version);
            value["certificate_expires"] = json!(status.certificate_expires);
            value["devices"] = json!(status.devices);
            for (index, device) in status.devices.iter().enumerate() {
                let Some(location) = report.locations.get(&device.name) else { continue };
                value["devices"][index]["path"] = json!(location.directory);
                value["devices"][index]["drives"] = json!(location.drives);
            }
        }
        Err(problem) => value["problem"] = json!(problem),
    }
    value
}
