//! Converts the health of the store to the responses of the admin API.

use kodiak_dashboard::status::{self, Assessment};

use crate::finding::Finding;
use crate::health::{Disk, Pool, Summary};
use crate::traffic::Rate;

impl From<&Summary> for Assessment {
    fn from(summary: &Summary) -> Assessment {
        let mut assessment = Assessment::default();
        assessment.health = summary.health.to_string();
        assessment.lines =
            summary.lines().into_iter().map(|(label, text)| (label.to_owned(), text)).collect();
        assessment.advice.clone_from(&summary.advice);
        assessment.findings = summary.findings.iter().cloned().map(Into::into).collect();
        assessment.disks = summary.disks.iter().map(Into::into).collect();
        assessment.traffic = summary.traffic.iter().map(Into::into).collect();
        assessment
    }
}

impl From<Finding> for status::Finding {
    fn from(finding: Finding) -> Self {
        let mut view = Self::default();
        view.steps = finding.steps().unwrap_or_default().to_owned();
        view.severity = finding.severity.to_string();
        view.code = finding.code;
        view.message = finding.message;
        view.procedure = finding.procedure;
        view
    }
}

impl From<&Disk> for status::Disk {
    fn from(disk: &Disk) -> Self {
        let mut view = Self::default();
        view.node.clone_from(&disk.node);
        view.devices.clone_from(&disk.devices);
        view.problem.clone_from(&disk.problem);
        view.class.clone_from(&disk.class);
        view.size_bytes = disk.size_bytes;
        view.available_bytes = disk.available_bytes;
        view.partitions = disk.partitions;
        view.missing_partitions = disk.missing_partitions;
        view
    }
}

impl From<&Pool> for status::Pool {
    fn from(pool: &Pool) -> Self {
        let mut view = Self::default();
        view.class.clone_from(&pool.class);
        view.is_complete = pool.is_complete;
        view.size_bytes = pool.size_bytes;
        view.available_bytes = pool.available_bytes;
        view.writable_bytes = pool.writable_bytes;
        view
    }
}

impl From<&Rate> for status::Rate {
    fn from(rate: &Rate) -> Self {
        let mut view = Self::default();
        view.time = rate.time;
        view.requests = rate.requests;
        view.errors = rate.errors;
        view
    }
}

pub(super) fn pools(summary: &Summary) -> Vec<status::Pool> {
    summary.pools.iter().map(Into::into).collect()
}
