//! The target of a live migration.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use kodiak_service::{Error, Result};
use tokio::sync::watch;

use super::super::commands::Operation;
use super::super::disks::{self, Files};
use super::super::error::{from_host, remove};
use super::super::layout::Layout;
use super::super::libvirt::Connection;
use super::super::power::{Action, DomainState};
use super::super::records::{LastPower, Record};
use super::super::{Inner, blocking, console, libvirt_mode};
use super::cpu::HostCpu;
use super::files::{self, Part, SMALL_FILE_BYTES};
use super::rpc::Arrival;
use super::wire::{Offer, Peer};
use super::{Transit, not_expected};
use crate::model::guest::{Guest, PowerState, ServerId};

/// The files that QEMU needs at its start, and that libvirt does not copy.
pub const PARTS: [Part; 2] = [Part::ConfigDrive, Part::Nvram];

impl Operation<'_> {
    pub async fn prepare_incoming(&self) -> Result<()> {
        let (hypervisor, id) = (self.hypervisor, &self.guest.id);
        if !self.make_room().await? {
            return Ok(());
        }
        // The drive comes from the source, and its content may hold a password.
        let guest = Box::new(Guest { config_drive: None, ..self.guest.clone() });
        let transit = Some(Transit::Incoming { guest, paused: false });
        hypervisor
            .records
            .save(id, Record { power: LastPower::Off, transit, ..hypervisor.records.get(id) })
            .await?;
        if hypervisor.is_real() {
            self.check_images().await?;
        }
        self.plug_nics().await
    }

    pub async fn finish_incoming(&self) -> Result<()> {
        self.hypervisor.resume_arrived(&self.libvirt, &self.guest.id).await
    }

    pub async fn cancel_incoming(&self) -> Result<PowerState> {
        let (hypervisor, id) = (self.hypervisor, &self.guest.id);
        let record = hypervisor.records.get(id);
        if matches!(record.transit, Some(Transit::Incoming { .. })) || record.power == LastPower::Undefined {
            return self.destroy().await.map(|()| PowerState::Unknown);
        }
        Ok(PowerState::Migrated)
    }

    /// Starts an attempt afresh: the disks of an earlier one hold blocks that the guest has since discarded.
    async fn accept_offer(&self, offer: Offer, peer: &mut Peer) -> Result<Option<Arrival>> {
        let (hypervisor, guest) = (self.hypervisor, self.guest);
        let layout = self.check_offer(&offer)?;
        self.discard_copy().await?;
        let transit = Transit::Incoming { guest: Box::new(guest.clone()), paused: offer.paused };
        hypervisor.records.set_transit(&guest.id, Some(transit)).await?;
        peer.send(&()).await?;
        for part in PARTS {
            files::receive(peer, &part.path(&self.files(), 0)?, SMALL_FILE_BYTES).await?;
        }
        self.on_files(move |files| console::import_log(files, &offer.console_log)).await?;
        // The stored definition makes the incoming domain persistent.
        self.define().await?;
        let Some(layout) = layout else {
            // libvirt's test driver cannot migrate.
            self.act(Action::Start).await?;
            return self.act(Action::Pause).await.map(|()| None);
        };
        layout.check_devices(&self.definition()?.domain()?.to_string())?;
        let empty = guest.clone();
        self.on_files(move |files| {
            disks::prepare_empty(files, &empty)?;
            files::sync(&[files.config_drive(), files.nvram(), files.0.clone()])
        })
        .await?;
        for name in super::socket_names(&guest.id) {
            remove(&hypervisor.host.shared_socket(&name).map_err(from_host)?.outside)?;
        }
        let definition = self.definition_with(Some(layout))?;
        self.plug_nics_of(&definition).await?;
        self.admit_qemu().await?;
        self.create_sandbox().await?;
        self.conceal_other_volumes().await?;
        Ok(Some(Arrival {
            id: guest.id.clone(),
            driver_uri: format!("qemu:///{}", libvirt_mode(&hypervisor.host)),
            domain_xml: definition.domain()?.to_string(),
            call: self.migration_call()?,
        }))
    }

    /// Returns the layout of a real guest.
    fn check_offer(&self, offer: &Offer) -> Result<Option<Layout>> {
        let driver = self.hypervisor.driver;
        if self.hypervisor.closing.load(Ordering::Relaxed) {
            return Err(Error::Conflict("The target host is shutting down. Choose another host.".into()));
        }
        if offer.driver != driver {
            return Err(Error::Conflict(format!(
                "The source has the hypervisor driver {:?}, and the target {driver:?}. Migrate the server cold.",
                offer.driver
            )));
        }
        if !self.hypervisor.is_real() {
            return Ok(None);
        }
        let layout = Layout::parse(&offer.domain_xml)?;
        if layout.needs_identical_cpu()
            && let Some(objection) = HostCpu::read()?.objection(offer.cpu.as_ref(), &offer.host_cpu)
        {
            return Err(Error::Conflict(format!(
                "The guest uses its host's CPU, {}, and the target {objection}. Migrate the server cold, or set \
                 the hypervisor's cpu_model to one that all hosts provide and hard-reboot the server.",
                offer.host_cpu
            )));
        }
        if layout.needs_offloads() && !self.hypervisor.host.supports_offloads() {
            return Err(Error::Conflict(
                "The guest uses network offloads, and the target lacks Open vSwitch's kernel datapath. Migrate the \
                 server cold."
                    .into(),
            ));
        }
        Ok(Some(layout))
    }
}

impl Inner {
    pub(super) async fn receive_guest(&self, id: &ServerId, offer: Offer, peer: &mut Peer) -> Result<()> {
        let lock = self.records.lock(id)?.lock_owned().await;
        let Some(Transit::Incoming { guest, .. }) = self.records.get(id).transit else {
            return Err(not_expected(id));
        };
        let (_waiting, caller) = watch::channel(());
        let operation =
            Operation { hypervisor: self, libvirt: self.start_and_connect().await?, guest: &guest, caller };
        // The other endpoints are open for as long as this value exists.
        let arrival = operation.accept_offer(offer, peer).await?.map(Arc::new);
        if let Some(arrival) = &arrival {
            self.transfers.expect_arrival(id, arrival);
        }
        drop(lock);
        peer.send(&()).await?;

        // The source closes the tunnel instead if the guest stays.
        let Ok(log) = peer.wait::<String>().await else { return Ok(()) };
        let _lock = self.records.lock(id)?.lock_owned().await;
        self.resume_arrived(&self.libvirt.connect().await?, id).await?;
        let files = Files(self.records.folder(id));
        blocking(move || console::import_log(&files, &log)).await?;
        peer.send(&()).await
    }

    /// The source has recorded that the guest left. The caller holds the guest's lock.
    async fn resume_arrived(&self, libvirt: &Connection, id: &ServerId) -> Result<()> {
        let (record, state) = (self.records.get(id), libvirt.state(id).await?);
        match &record.transit {
            Some(Transit::Incoming { guest, paused }) => {
                if state != DomainState::Paused || (self.is_real() && libvirt.has_job(id).await?) {
                    return Err(Error::Conflict(format!(
                        "The target host does not have the memory of server {id}. Start it on the source host."
                    )));
                }
                let instance = self.instance().unwrap_or_default();
                let power = if *paused { LastPower::Paused(instance) } else { LastPower::Running(instance) };
                let transit = Some(Transit::Arrived { epoch: guest.epoch });
                self.records.save(id, Record { power, transit, ..record.clone() }).await?;
            }
            Some(Transit::Arrived { .. }) => {}
            _ => return Err(not_expected(id)),
        }
        if state == DomainState::Paused && matches!(self.records.get(id).power, LastPower::Running(_)) {
            libvirt.act(id, Action::Resume).await?;
            self.late_clocks.add(id);
            self.host.expect_floating_ips();
        }
        Ok(())
    }
}
