//! Takes, renews and releases the address, as the node orders.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result};
use kodiak_host::KernelEvents;
use tokio::time::Instant;

use super::arp::Arp;
use super::network::{self, Interface};
use crate::address::channel::{Order, Status};
use crate::address::election::LEASE;

/// How often the address is added and announced again. That also restores it after another program has removed it.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// How often the machine's interfaces and routes are read, if they have changed.
const INSPECT_INTERVAL: Duration = Duration::from_secs(2);
/// How long a failure is reported, so that another node wins the next election.
const FAILURE_PAUSE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct Holder {
    held: Option<Held>,
    inspection: Option<Inspection>,
    /// The changes since the last inspection began.
    changes: Option<KernelEvents>,
}

/// The address while it is on an interface.
struct Held {
    ip: Ipv4Addr,
    interface: Interface,
    arp: Arp,
    lease_end: Instant,
    renew_at: Instant,
}

/// The interface that an address belongs on, or why this machine cannot take it.
struct Inspection {
    ip: Ipv4Addr,
    result: Result<Interface, String>,
    expires: Instant,
}

impl Holder {
    /// When the caller must release the address, unless another order has arrived.
    pub fn lease_end(&self) -> Option<Instant> {
        self.held.as_ref().map(|held| held.lease_end)
    }

    pub async fn follow(&mut self, Order { ip, lease }: Order) -> Status {
        let now = Instant::now();
        let interface = self.inspect(ip).await;
        let continues = |held: &Held| {
            lease.is_some()
                && held.ip == ip
                && now < held.lease_end
                && interface.as_ref() == Ok(&held.interface)
        };
        if !self.held.as_ref().is_some_and(continues) {
            self.release().await;
        }

        let held = match (interface, lease) {
            (Err(reason), _) => return Status::Unable(reason),
            (Ok(_), None) => return Status::Standby,
            (Ok(interface), Some(lease)) => self.hold(ip, interface, now + lease.min(LEASE)).await,
        };
        match held {
            Ok(status) => status,
            Err(error) => {
                let reason = format!("{error:#}");
                tracing::warn!(address = %ip, reason, "failed to hold the address");
                self.release().await;
                self.inspection =
                    Some(Inspection { ip, result: Err(reason.clone()), expires: now + FAILURE_PAUSE });
                Status::Unable(reason)
            }
        }
    }

    pub async fn release(&mut self) {
        let Some(Held { ip, interface, .. }) = self.held.take() else { return };
        match network::remove(ip, &interface).await {
            Ok(()) => tracing::info!(address = %ip, interface = interface.name, "released the address"),
            Err(error) => {
                tracing::warn!(address = %ip, "failed to remove the address, which expires: {error:#}")
            }
        }
    }

    async fn inspect(&mut self, ip: Ipv4Addr) -> Result<Interface, String> {
        let is_unchanged = || self.changes.as_ref().is_some_and(|changes| !changes.take());
        let is_current =
            |last: &Inspection| Instant::now() < last.expires || last.result.is_ok() && is_unchanged();
        if let Some(last) = self.inspection.as_ref().filter(|last| last.ip == ip && is_current(last)) {
            return last.result.clone();
        }
        // This future may be dropped, and the changes that it has taken must not be lost then.
        (self.inspection, self.changes) = (None, Some(KernelEvents::routes()));
        let result = network::interface_for(ip).await.map_err(|error| format!("{error:#}"));
        self.inspection =
            Some(Inspection { ip, result: result.clone(), expires: Instant::now() + INSPECT_INTERVAL });
        result
    }

    async fn hold(&mut self, ip: Ipv4Addr, interface: Interface, lease_end: Instant) -> Result<Status> {
        let held = match self.held.take() {
            Some(held) => Held { lease_end, ..held },
            None => {
                let failed = || format!("cannot use ARP on {}", interface.name);
                let arp = Arp::open(&interface).with_context(failed)?;
                if let Some(mac) = arp.find_owner(ip).await.with_context(failed)? {
                    return Ok(Status::Conflict(format!("the machine with the MAC address {mac} uses {ip}")));
                }
                tracing::info!(address = %ip, interface = interface.name, "taking the address");
                Held { ip, interface, arp, lease_end, renew_at: Instant::now() }
            }
        };

        let held = self.held.insert(held);
        if Instant::now() >= held.renew_at {
            held.renew_at = Instant::now() + RENEW_INTERVAL;
            network::add(ip, &held.interface)?;
            // A full transmit queue is no reason to give the address up.
            if let Err(error) = held.arp.announce(ip) {
                tracing::warn!(address = %ip, %error, "failed to announce the address");
            }
        }
        Ok(Status::Holding)
    }
}
