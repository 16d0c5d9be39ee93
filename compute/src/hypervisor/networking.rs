//! Keeps the host's taps and metadata listeners in line with the guests' records.

use std::collections::{BTreeMap, BTreeSet};

use kodiak_host::{Host, Tap};
use kodiak_service::Result;
use kodiak_service::serve::{self, ServerSettings};
use tokio::sync::{Mutex, watch};

use super::error::from_host;
use super::records::{LastPower, Records};
use super::{Driver, MetadataRouter, xen};
use crate::model::guest::{NetworkId, Nic, ServerId};

/// Limits for each network, so that one tenant cannot use up Kodiak's file descriptors.
const METADATA_LIMITS: ServerSettings = ServerSettings {
    max_connections: 64,
    header_timeout: 10,
    request_timeout: 60,
    max_body: 8 << 10,
    drain: 1,
};

pub struct Networking {
    host: Host,
    metadata: MetadataRouter,
    driver: Driver,
    /// Holding this lock also keeps a removal from racing with a plug.
    listeners: Mutex<Listeners>,
}

type Listeners = BTreeMap<NetworkId, Listener>;

struct Listener {
    /// The host instance that it is plugged into.
    instance: Option<String>,
    /// Dropping this stops the server.
    _stop: watch::Sender<bool>,
}

impl Networking {
    pub fn new(host: Host, metadata: MetadataRouter, driver: Driver) -> Networking {
        Networking { host, metadata, driver, listeners: Mutex::default() }
    }

    /// Plugs taps, and serves metadata on their networks. The NICs must be in the guest's record.
    pub async fn plug(
        &self,
        guest: &ServerId,
        nics: &[Nic],
        has_queues: impl Fn(&Nic) -> bool,
    ) -> Result<()> {
        let mut listeners = self.listeners.lock().await;
        for nic in nics {
            if self.driver != Driver::Xen {
                self.host.prepare_tap(&nic.port, has_queues(nic)).await.map_err(from_host)?;
            }
            self.plug_one(guest, nic).await?;
            self.listen(&mut listeners, &nic.network).await?;
        }
        Ok(())
    }

    async fn plug_one(&self, guest: &ServerId, nic: &Nic) -> Result<()> {
        if self.driver == Driver::Xen {
            xen::create_bridge(&self.host, nic).await?;
        }
        self.host.plug(&tap(guest, nic), nic.mtu).await.map_err(from_host)?;
        if nic.is_leased {
            self.host.watch_leases(&nic.port, &nic.mac).await.map_err(from_host)?;
        }
        Ok(())
    }

    async fn listen(&self, listeners: &mut Listeners, network: &NetworkId) -> Result<()> {
        let instance = self.host.instance();
        if listeners.get(network).is_some_and(|listener| listener.instance == instance) {
            return Ok(());
        }
        let socket = self.host.metadata_listener(network).await.map_err(from_host)?;
        let router = (self.metadata)(network.clone());
        let (stop, stopped) = watch::channel(false);
        tokio::spawn(async move { serve::run(socket, router, &METADATA_LIMITS, stopped).await });
        listeners.insert(network.clone(), Listener { instance, _stop: stop });
        Ok(())
    }

    /// Gives the guests that are on their taps and listeners back. Listeners end with the process that made them.
    pub async fn restore(&self, records: &Records) -> Result<()> {
        let mut listeners = self.listeners.lock().await;
        let taps = self.host.taps().await.map_err(from_host)?;
        for (id, record) in records.all() {
            if !matches!(record.power, LastPower::Running(_) | LastPower::Paused(_)) {
                continue;
            }
            for nic in &record.nics {
                if taps.iter().all(|tap| tap.port != *nic.port) {
                    self.plug_one(&id, nic).await?;
                }
                self.listen(&mut listeners, &nic.network).await?;
            }
        }
        Ok(())
    }

    /// Removes the taps and listeners that no guest's record has.
    pub async fn remove_unused(&self, records: &Records) -> Result<()> {
        let mut listeners = self.listeners.lock().await;
        let nics: Vec<Nic> = records.all().into_values().flat_map(|record| record.nics).collect();
        let ports: BTreeSet<&str> = nics.iter().map(|nic| &*nic.port).collect();
        let networks: BTreeSet<&str> = nics.iter().map(|nic| &*nic.network).collect();
        for tap in self.host.taps().await.map_err(from_host)? {
            if !ports.contains(tap.port.as_str()) {
                if self.driver == Driver::Xen {
                    xen::remove_bridge(&self.host, &tap.port).await?;
                }
                self.host.unplug(&tap.port).await.map_err(from_host)?;
            }
        }
        listeners.retain(|network, _| networks.contains(&**network));
        for network in self.host.metadata_networks().await.map_err(from_host)? {
            if !networks.contains(network.as_str()) {
                self.host.unplug_metadata(&network).await.map_err(from_host)?;
            }
        }
        Ok(())
    }

    pub async fn close_listeners(&self) {
        self.listeners.lock().await.clear();
    }
}

fn tap(guest: &ServerId, nic: &Nic) -> Tap {
    Tap { port: nic.port.to_string(), guest: guest.to_string() }
}
