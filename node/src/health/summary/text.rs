//! A summary as the command and the dashboard show it.

use std::fmt;

use bytesize::ByteSize;

use super::{Class, Count, Health, Repair, Space, Summary, used_percent};
use crate::finding::{Code, Finding, Severity};
use crate::health::margin::{Margin, Margins};
use crate::health::zones::Level;
use crate::health::{Transfers, moves};
use crate::text::count;

/// Further findings are only in the JSON.
const MAX_FINDINGS: usize = 10;

fn tolerance(margins: &Margins) -> String {
    format!("{} without an outage, {} without data loss", margins.without_outage, margins.without_data_loss)
}

fn risks_data(finding: &Finding) -> bool {
    let stops_a_service = finding.is(Code::NO_FAILOVER) || finding.is(Code::NO_SPARE_HOST);
    finding.severity == Severity::Unprotected && !stops_a_service && !finding.is(Code::ZONE_UNPROTECTED)
}

impl fmt::Display for Margin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.disks, self.nodes) {
            (0, _) => f.write_str("nothing"),
            (disks, 0) => f.write_str(&count(disks, "disk")),
            (disks, nodes) => write!(f, "{} or {}", count(disks, "disk"), count(nodes, "node")),
        }
    }
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

impl fmt::Display for Space {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let used = used_percent(self.size_bytes, self.available_bytes);
        let (size, free) = (ByteSize(self.size_bytes), ByteSize(self.available_bytes));
        write!(f, "{used}% used, {free} free of {size}; the fullest disk has {}%", self.fullest_percent)?;
        match self.reclaimable_bytes.unwrap_or(0) {
            0 => Ok(()),
            bytes => write!(f, "; {} of deleted data is being freed", ByteSize(bytes)),
        }
    }
}

impl fmt::Display for Class {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let metadata = self.metadata.then_some("metadata");
        let users: Vec<&str> = metadata.into_iter().chain(self.policies.iter().map(String::as_str)).collect();
        let users = if users.is_empty() { "unused".to_owned() } else { users.join(", ") };
        let devices = count(self.devices.total, "device");
        let space = self.space.as_ref().map_or("capacity unknown".to_owned(), Space::to_string);
        write!(f, "{} ({users}): {} of {devices} up, {space}.", self.name, self.devices.up)?;
        match &self.may_fail {
            Some(margins) => write!(f, " May fail: {}.", tolerance(&margins.of_disks())),
            None => Ok(()),
        }
    }
}

impl fmt::Display for Repair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let work = [
            (self.backfill, "partition", "to backfill"),
            (self.handoffs as usize, "handoff", "to move"),
            (self.out_of_sync, "partition", "out of sync"),
        ];
        let pending = work.into_iter().filter(|(number, ..)| *number > 0);
        let pending: Vec<_> =
            pending.map(|(number, noun, state)| format!("{} {state}", count(number, noun))).collect();
        if pending.is_empty() { f.write_str("none in progress") } else { f.write_str(&pending.join(", ")) }
    }
}

impl Summary {
    /// The labelled lines that both the command and the dashboard show.
    pub(crate) fn lines(&self) -> Vec<(&'static str, String)> {
        let Summary { health, nodes, devices, may_fail, space, repair, objects, .. } = self;
        let verdict = match (health, self.unavailable_partitions) {
            (Health::Unprotected, _) if self.findings.iter().any(risks_data) => {
                format!("{health}: everything works, but one failed disk would lose data")
            }
            (Health::Unprotected, _) if self.findings.iter().any(|it| it.is(Code::ZONE_UNPROTECTED)) => {
                format!("{health}: everything works, but one failed zone or region would stop requests")
            }
            (Health::Unprotected, _) => {
                format!("{health}: everything works, but one failed node would stop a service")
            }
            (_, 0) => health.to_string(),
            (_, 1) => format!("{health}: 1 partition is unavailable"),
            (_, partitions) => format!("{health}: {partitions} partitions are unavailable"),
        };
        let up = |it: &Count, noun| format!("{} of {}", it.up, count(it.total, noun));
        let mut lines =
            vec![("Health", verdict), ("Up", format!("{}, {}", up(nodes, "node"), up(devices, "device")))];
        if nodes.up > 0 {
            let mut may_fail = tolerance(may_fail);
            let of_objects = tolerance(&self.objects_may_fail);
            if of_objects != may_fail {
                may_fail += &format!(" (objects alone: {of_objects})");
            }
            let pending = if objects.check_pending { "; a check is pending" } else { "" };
            lines.extend(self.policies.iter().map(|policy| ("Policy", policy.to_string())));
            lines.extend(self.classes.iter().map(|class| ("Class", class.to_string())));
            lines.extend(self.failover.lines());
            lines.push(("May fail", may_fail));
            for (label, level) in [("Zones", &self.zones), ("Regions", &self.regions)] {
                lines.extend(level.iter().filter_map(Level::line).map(|line| (label, line)));
            }
            lines.extend([
                ("Space", space.to_string()),
                ("Repair", repair.to_string()),
                (
                    "Objects",
                    format!("{} known to be lost, {} damaged{pending}", objects.lost, objects.damaged),
                ),
            ]);
        }
        lines.extend(moves::lines(&self.moves));
        lines.extend(self.transfers.iter().flat_map(Transfers::lines));
        lines.extend(self.checkpoint.iter().map(|it| ("Off-site", it.line())));
        lines
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let findings = &self.findings;
        self.lines().iter().try_for_each(|(label, text)| writeln!(f, "{label:10}{text}"))?;
        f.write_str(if findings.is_empty() { "\nNothing to do." } else { "\nNext:" })?;
        for finding in findings.iter().take(MAX_FINDINGS) {
            write!(f, "\n- {} [{}]", finding.message, finding.procedure)?;
        }
        match findings.len().saturating_sub(MAX_FINDINGS) {
            0 => Ok(()),
            more => write!(f, "\n- {more} more: see --json."),
        }
    }
}
