//! Carries out one command on one guest. Each step starts from the observed state, so it can be repeated.

use std::sync::atomic::Ordering;
use std::time::Duration;

use kodiak_service::{Error, Result};
use tokio::sync::watch;

use super::disks::{self, Files};
use super::domain::{Definition, Placement};
use super::error::{explain_start, from_host, remove};
use super::layout::Layout;
use super::libvirt::Connection;
use super::power::{self, Action, DomainState};
use super::quiesce::LONGEST_FREEZE;
use super::records::LastPower;
use super::{Driver, Inner, blocking, config_drive, console, image_server, migration, xen};
use crate::model::guest::{Command, Guest, PowerState};

/// A command in progress. Its creator holds the guest's lock.
pub struct Operation<'a> {
    pub hypervisor: &'a Inner,
    pub libvirt: Connection,
    pub guest: &'a Guest,
    /// Closes when the caller stops waiting for the result.
    pub caller: watch::Receiver<()>,
}

impl Operation<'_> {
    pub async fn execute(&self, command: &Command) -> Result<PowerState> {
        self.check_transit(command).await?;
        let continues_freeze =
            matches!(command, Command::Snapshot { .. }) && self.hypervisor.is_frozen(&self.guest.id);
        if !continues_freeze && !matches!(command, Command::Thaw | Command::Destroy) {
            self.hypervisor.thaw(&self.guest.id).await?;
        }
        match command {
            Command::Prepare => {
                // Invalid input must not stop a guest that runs.
                self.domain_xml()?;
                self.power_off().await?;
                self.prepare().await?;
            }
            Command::Start => self.start().await?,
            Command::Stop { timeout_seconds } => {
                let timeout = Duration::from_secs(*timeout_seconds);
                self.unless_abandoned(power::shut_down(&self.libvirt, &self.guest.id, timeout)).await?;
                self.power_off().await?;
            }
            Command::Pause => self.pause().await?,
            Command::Suspend => self.suspend().await?,
            Command::SyncDevices => self.sync_devices().await?,
            Command::KeepDisks => {
                if self.state().await?.is_on() {
                    return Err(Error::Conflict("The disks of a running server cannot be copied.".into()));
                }
                self.on_files(disks::keep).await?;
            }
            Command::RestoreDisks => {
                self.power_off().await?;
                self.on_files(disks::restore).await?;
            }
            Command::DropKeptDisks => self.on_files(disks::drop_kept).await?,
            Command::CheckDisks { fetched } => self.check_disks(*fetched).await?,
            Command::Snapshot { image } => self.snapshot(image).await?,
            Command::Freeze => self.freeze(LONGEST_FREEZE).await?,
            Command::Thaw => self.end_freeze().await?,
            Command::GrowVolume { volume, size } => self.grow_volume(volume, *size).await?,
            Command::Destroy => self.destroy().await?,
            Command::FetchDisks { from } => self.fetch_disks(from).await?,
            Command::PrepareIncoming => self.prepare_incoming().await?,
            Command::Migrate { id, to, timeout_seconds } => {
                self.migrate(id, to, Duration::from_secs(*timeout_seconds)).await?;
            }
            Command::ForceMigration => return self.hypervisor.force_migration(self.guest).await,
            Command::AbortMigration { id } => self.end_migration(id).await?,
            Command::FinishIncoming => self.finish_incoming().await?,
            Command::CancelIncoming => return self.cancel_incoming().await,
        }
        self.hypervisor.refresh(&self.libvirt, &self.guest.id).await
    }

    pub async fn state(&self) -> Result<DomainState> {
        self.libvirt.state(&self.guest.id).await
    }

    pub async fn act(&self, action: Action) -> Result<()> {
        self.libvirt.act(&self.guest.id, action).await
    }

    async fn record(&self, power: LastPower) -> Result<()> {
        self.hypervisor.records.set_power(&self.guest.id, power).await
    }

    pub fn files(&self) -> Files {
        Files(self.hypervisor.records.folder(&self.guest.id))
    }

    pub async fn on_files(&self, work: impl FnOnce(&Files) -> Result<()> + Send + 'static) -> Result<()> {
        let files = self.files();
        blocking(move || work(&files)).await
    }

    /// Runs a long wait that is safe to interrupt, so that an abandoned command does not hold up the next one.
    pub async fn unless_abandoned<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut caller = self.caller.clone();
        tokio::select! {
            result = work => result,
            _ = caller.changed() => Err(Error::Unavailable("The command was cancelled.".into())),
        }
    }

    pub fn definition(&self) -> Result<Definition<'_>> {
        self.definition_with(None)
    }

    /// The definition for a guest that already runs on another host with this layout.
    pub fn definition_with(&self, layout: Option<Layout>) -> Result<Definition<'_>> {
        let (hypervisor, files) = (self.hypervisor, self.files());
        let socket = |name: &str| match hypervisor.is_real() {
            true => hypervisor.host.shared_socket(name).map(|socket| socket.inside).map_err(from_host),
            false => Ok(files.0.join(name)),
        };
        let placement = Placement {
            driver: hypervisor.driver,
            image_socket: socket(image_server::SOCKET)?,
            vnc_socket: socket(&console::socket_name(&self.guest.id))?,
            has_config_drive: files.config_drive().exists(),
            cpu_model: hypervisor.cpu_model.clone(),
            direct_io: hypervisor.direct_io,
            offloads: hypervisor.host.supports_offloads(),
            layout,
            files,
        };
        Definition::new(self.guest, placement)
    }

    fn domain_xml(&self) -> Result<String> {
        let domain = match self.hypervisor.driver {
            Driver::Xen => xen::domain(self.guest, &self.files())?,
            _ => self.definition()?.domain()?,
        };
        Ok(domain.to_string())
    }

    pub async fn define(&self) -> Result<()> {
        self.libvirt.define(self.domain_xml()?).await
    }

    pub async fn check_images(&self) -> Result<()> {
        for image in self.guest.root.iter().map(|root| &root.image).chain(&self.guest.rescue) {
            disks::check_image(&*self.hypervisor.images, image).await?;
        }
        Ok(())
    }

    /// A guest on a new disk would look healthy, and its backups would replace those that have the data.
    async fn refuse_lost_root(&self) -> Result<()> {
        let Some(root) = self.guest.root.as_ref().filter(|root| root.must_exist) else { return Ok(()) };
        let files = self.files();
        let generation = root.generation;
        let has_root = match self.hypervisor.is_real() {
            true => blocking(move || disks::has_root(&files, generation)).await?,
            false => self.hypervisor.records.has_domain(&self.guest.id),
        };
        if has_root {
            return Ok(());
        }
        Err(Error::Conflict(
            "The server's host has lost its root disk. If a resize or migration is unconfirmed, revert it. \
             Otherwise roll the server back to a snapshot or backup, or rebuild it."
                .into(),
        ))
    }

    async fn prepare(&self) -> Result<()> {
        let (hypervisor, guest) = (self.hypervisor, self.guest);
        // This also validates the device names, which become file names.
        self.domain_xml()?;
        self.refuse_lost_root().await?;
        if !hypervisor.records.has_domain(&guest.id) {
            self.record(LastPower::Off).await?;
        }
        if hypervisor.is_real() {
            self.check_images().await?;
            let images = hypervisor.host.shared_socket(image_server::SOCKET).map_err(from_host)?.outside;
            let (guest, driver) = (guest.clone(), hypervisor.driver);
            let old_nvram = hypervisor.host.domain_nvram(&guest.id);
            self.on_files(move |files| {
                if driver == Driver::Xen {
                    xen::prepare_disks(files, &guest, &images)?;
                } else {
                    disks::adopt_nvram(files, &old_nvram)?;
                    disks::prepare(files, &guest)?;
                }
                config_drive::prepare(files, guest.config_drive.as_ref())
            })
            .await?;
        }
        self.define().await
    }

    async fn start(&self) -> Result<()> {
        if self.hypervisor.closing.load(Ordering::Relaxed) {
            return Err(Error::Unavailable("The host is shutting down.".into()));
        }
        let state = self.state().await?;
        if !state.is_on() && state != DomainState::Saved {
            self.prepare().await?;
        }
        if state == DomainState::Saved {
            self.check_saved_offloads().await?;
        }
        self.plug_nics().await?;
        if !state.is_on() {
            self.admit_qemu().await?;
            self.create_sandbox().await?;
            if state != DomainState::Saved {
                self.conceal_other_volumes().await?;
            }
            self.act(Action::Start).await.map_err(explain_start)?;
        }
        self.record(LastPower::Running(self.hypervisor.instance().unwrap_or_default())).await?;
        if matches!(self.state().await?, DomainState::Paused | DomainState::Stalled) {
            self.act(Action::Resume).await?;
        }
        if state.is_on() || state == DomainState::Saved {
            self.hypervisor.late_clocks.add(&self.guest.id);
        }
        if state == DomainState::Saved {
            // The saved memory comes with the devices that the guest had then.
            self.sync_devices().await?;
            self.announce_volume_sizes().await
        } else if state.is_on() {
            self.wait_for_nics().await
        } else {
            self.unplug_other_nics().await?;
            self.wait_for_nics().await
        }
    }

    async fn power_off(&self) -> Result<()> {
        power::power_off(&self.libvirt, &self.guest.id).await?;
        if self.hypervisor.records.has_domain(&self.guest.id) {
            self.record(LastPower::Off).await?;
        }
        Ok(())
    }

    async fn pause(&self) -> Result<()> {
        if !self.state().await?.is_on() {
            return Err(Error::Conflict("The server cannot be paused because it is not running.".into()));
        }
        // The record comes first, so that a stalled guest is no longer resumed.
        self.record(LastPower::Paused(self.hypervisor.instance().unwrap_or_default())).await?;
        self.hypervisor.stalls.wait_for_resume().await;
        if self.state().await? == DomainState::Running { self.act(Action::Pause).await } else { Ok(()) }
    }

    async fn suspend(&self) -> Result<()> {
        match self.state().await? {
            DomainState::Saved => Ok(()),
            state if state.is_on() => {
                self.hypervisor.end_snapshot(&self.libvirt, &self.guest.id).await?;
                self.act(Action::Save).await
            }
            _ => Err(Error::Conflict("The server cannot be suspended because it is not running.".into())),
        }
    }

    pub async fn destroy(&self) -> Result<()> {
        let (hypervisor, id) = (self.hypervisor, &self.guest.id);
        power::power_off(&self.libvirt, id).await?;
        if self.state().await? != DomainState::Missing {
            self.act(Action::Undefine).await?;
        }
        if hypervisor.is_real() {
            hypervisor.records.forget_nics(id);
            hypervisor.networking.remove_unused(&hypervisor.records).await?;
            hypervisor.sandbox(id)?.remove().await.map_err(from_host)?;
            let sockets = [console::socket_name(id), super::snapshot::socket_name(id)];
            for name in sockets.into_iter().chain(migration::socket_names(id)) {
                remove(&hypervisor.host.shared_socket(&name).map_err(from_host)?.outside)?;
            }
            hypervisor.host.domain_logs(id).iter().try_for_each(|log| remove(log))?;
            remove(&hypervisor.host.domain_nvram(id))?;
        }
        hypervisor.release_volumes(id, &[]).await?;
        hypervisor.remove_files(self.guest).await
    }
}
