//! The conductor's side of a joined host's session.

use std::sync::Arc;

use async_trait::async_trait;
use kodiak_service::clock::Timestamp;
use kodiak_service::{Error, Result};

use super::{Link, with_tasks};
use crate::model::guest::Capability;
use crate::model::host::Report;
use crate::remote::{HostSession, HostSessions};
use crate::settings::check_name;
use crate::{Compute, store};

const MAX_REPORT_BYTES: usize = 4096;
/// More of any resource than a machine has. Sums over all hosts cannot overflow with it.
const MAX_AMOUNT: i64 = 1 << 36;

/// Reads a host's heartbeat. `network` is the cloud's network back end.
fn parse(payload: &[u8], network: &str) -> Result<Report, String> {
    if payload.len() > MAX_REPORT_BYTES {
        return Err(format!("The report has {} bytes; the limit is {MAX_REPORT_BYTES}.", payload.len()));
    }
    let mut report: Report =
        serde_json::from_slice(payload).map_err(|error| format!("Invalid report: {error}"))?;
    if report.network != network {
        // Its guests' security groups would be accepted and not enforced.
        let own = &report.network;
        return Err(format!(
            "host.backend is {own:?}, but this cloud uses {network:?}. Change it in host.toml."
        ));
    }
    report.allocation.check("")?;
    check_name("availability_zone", &report.zone)?;
    let inventory = &report.inventory;
    let amounts = [inventory.vcpus, inventory.memory_mib, inventory.disk_gib];
    if !amounts.iter().all(|amount| (0..=MAX_AMOUNT).contains(amount)) {
        return Err(format!("The inventory of {amounts:?} vCPUs, MiB and GiB is out of range."));
    }
    if inventory.unsupported.len() > Capability::ALL.len() {
        return Err("The inventory repeats a capability.".into());
    }
    report.started_at = report.started_at.clamp(Timestamp(0), Timestamp::now());
    Ok(report)
}

#[async_trait]
impl HostSessions for Compute {
    async fn report(&self, session: &HostSession, payload: Vec<u8>) -> Result<Vec<u8>> {
        let report = parse(&payload, self.host.backend_name()).map_err(Error::Invalid)?;
        let recorded = self.db.group((session.clone(), report), |(session, report), db| {
            Box::pin(async move {
                session.check(db).await?;
                store::hosts::record_report(db, &session.host, None, report).await
            })
        });
        recorded.await.map(|()| Vec::new())
    }

    async fn work(&self, session: &HostSession) {
        let agent = Arc::new(self.agent_for(&session.host, Link::Session(session.clone())));
        let worker = with_tasks(session.stream.worker(&self.queue, agent.clone())).run();
        let reconciler = async {
            tokio::select! {
                () = session.stream.ended() => {}
                never = self.watch_guests(&agent) => match never {},
            }
        };
        tokio::join!(worker, reconciler);
    }

    async fn closed(&self, session: &HostSession) {
        let recorded = self.db.group(session.clone(), |session, db| {
            Box::pin(async move {
                match session.check(db).await {
                    Ok(()) => store::hosts::end_session(db, &session.host).await,
                    Err(Error::Conflict(_)) => Ok(()),
                    Err(error) => Err(error),
                }
            })
        });
        if let Err(error) = recorded.await {
            tracing::warn!(host = session.host, %error, "failed to record the end of a host's session");
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn an_implausible_report_is_refused() {
        let valid = json!({
            "zone": "nova", "network": "ovn", "address": "192.0.2.1", "started_at": "2999-01-01T00:00:00Z",
            "allocation": { "cpu_ratio": 4.0, "ram_ratio": 1.0, "disk_ratio": 1.0, "reserved_memory_mib": 0 },
            "inventory": {
                "vcpus": 2, "memory_mib": 1024, "disk_gib": 10,
                "hypervisor_type": "QEMU", "hypervisor_version": 1, "architecture": "x86_64",
            },
        });
        let read = |report: &Value| parse(report.to_string().as_bytes(), "ovn");
        assert!(read(&valid).unwrap().started_at <= Timestamp::now());
        for (pointer, value, expected) in [
            ("/network", json!("openflow"), "this cloud uses \"ovn\""),
            ("/zone", json!("a\u{0}b"), "availability_zone"),
            ("/allocation/ram_ratio", json!(1e300), "ram_allocation_ratio"),
            ("/inventory/vcpus", json!(i64::MAX), "out of range"),
            ("/inventory/memory_mib", json!(i64::MIN), "out of range"),
            ("/inventory/architecture", json!("x".repeat(5000)), "the limit is"),
            ("/address", json!("nowhere"), "Invalid report"),
        ] {
            let mut report = valid.clone();
            *report.pointer_mut(pointer).unwrap() = value;
            let error = read(&report).unwrap_err();
            assert!(error.contains(expected), "{pointer}: {error}");
        }
    }
}
