//! Copies a stopped guest's files. The target pulls them, and the source changes nothing.

use kodiak_service::{Error, Result};

use super::super::commands::Operation;
use super::super::disks::{self, Files};
use super::super::error::{fault, from_io};
use super::super::records::{LastPower, Record, create_folder};
use super::super::{Inner, blocking, console};
use super::files::{self, Part, SMALL_FILE_BYTES};
use super::wire::{Fetch, Opening, Peer, malformed};
use super::{Signal, Transit, aborted};
use crate::model::guest::{Guest, ServerId};
use crate::tunnel::{Endpoint, Tunnel};

/// More than a guest has disks.
const MAX_PARTS: usize = 64;

/// A file that the target asks for.
struct Wanted {
    part: Part,
    /// The most that the guest may see of it, in bytes.
    size: u64,
}

impl Wanted {
    /// Swap holds nothing between boots, and the next start builds the config drive.
    fn of(guest: &Guest) -> Vec<Wanted> {
        let root = guest.root.iter().map(|root| Wanted { part: Part::Root, size: disks::root_size(root) });
        let rescue = guest.rescue.iter().map(|image| Wanted { part: Part::Rescue, size: image.virtual_size });
        let blanks = guest.blank_disks.iter().filter(|disk| !disk.swap);
        let blanks = blanks.map(|disk| Wanted { part: Part::Blank(disk.device.clone()), size: disk.size });
        root.chain(rescue)
            .chain(blanks)
            .chain([Wanted { part: Part::Nvram, size: SMALL_FILE_BYTES }])
            .collect()
    }

    fn is_overlay(&self) -> bool {
        matches!(self.part, Part::Root | Part::Rescue)
    }

    /// A full qcow2 file is longer than its disk.
    fn longest_file(&self) -> u64 {
        if self.is_overlay() { self.size + self.size / 8 + SMALL_FILE_BYTES } else { self.size }
    }
}

impl Operation<'_> {
    pub async fn fetch_disks(&self, from: &str) -> Result<()> {
        let (hypervisor, id) = (self.hypervisor, &self.guest.id);
        if !self.make_room().await? {
            return Ok(());
        }
        hypervisor.records.set_transit(id, Some(Transit::Fetching)).await?;
        let mut signal = hypervisor.transfers.begin(id, None);
        let is_aborted = async { signal.wait_for(|signal| *signal == Signal::Abort).await.map(drop) };
        tokio::select! {
            received = self.unless_abandoned(self.receive_disks(from)) => received?,
            _ = is_aborted => return Err(aborted()),
        }
        let transit = Some(Transit::Arrived { epoch: self.guest.epoch });
        hypervisor
            .records
            .save(id, Record { power: LastPower::Off, transit, ..hypervisor.records.get(id) })
            .await
    }

    /// Blank disks are not checked one by one, because the other host of a resize has those of the other flavor.
    pub async fn check_disks(&self, fetched: bool) -> Result<()> {
        let (records, id, files) = (&self.hypervisor.records, &self.guest.id, self.files());
        let path = if self.guest.root.is_some() { files.root(self.guest) } else { files.disks() };
        let has_files = !self.hypervisor.is_real()
            || blocking(move || path.try_exists().map_err(from_io("find", &path))).await?;
        let has_arrived = matches!(records.get(id).transit, Some(Transit::Arrived { .. }));
        if records.has_domain(id) && has_files && (has_arrived || !fetched) {
            return Ok(());
        }
        Err(Error::Conflict(format!(
            "The host that would keep server {id} has lost its disks. Keep the copy on the other host: revert \
             instead of confirming or rebooting, or confirm instead of reverting."
        )))
    }

    async fn receive_disks(&self, from: &str) -> Result<()> {
        let (guest, files, is_real) = (self.guest, self.files(), self.hypervisor.is_real());
        let (wanted, generation) = (Wanted::of(guest), disks::generation(guest));
        let tunnel = Tunnel::Host { host: from.into(), endpoint: Endpoint::Disks(guest.id.clone()) };
        let mut peer = Peer::new(self.hypervisor.dial.dial(tunnel).await?);
        let parts = wanted.iter().map(|file| file.part.clone()).collect();
        peer.send(&Opening::Fetch(Fetch { epoch: guest.epoch, generation, parts })).await?;
        let log: String = peer.receive().await?;
        create_folder(&files.disks()).map_err(from_io("create", &files.disks()))?;
        let mut written = Vec::new();
        for file in wanted {
            let path = file.part.path(&files, generation)?;
            let exists = files::receive(&mut peer, &path, file.longest_file()).await?;
            if exists && file.is_overlay() {
                disks::check_overlay(&path, file.size)?;
            } else if is_real && !exists && file.part == Part::Root {
                return Err(fault(format!(
                    "Host {from} has no root disk of the server. Rebuild the server."
                )));
            }
            written.push(path);
        }
        written.extend([files.disks(), files.0]);
        self.on_files(move |files| {
            console::import_log(files, &log)?;
            if is_real { files::sync(&written) } else { Ok(()) }
        })
        .await
    }
}

impl Inner {
    /// It holds the guest's lock, so that the guest cannot start before the copy is complete.
    pub(super) async fn send_disks(&self, id: &ServerId, request: &Fetch, peer: &mut Peer) -> Result<()> {
        if request.parts.len() > MAX_PARTS {
            return Err(malformed(format!("a request for {} files", request.parts.len())));
        }
        let _lock = self.records.lock(id)?.lock_owned().await;
        self.epochs.check(id, request.epoch).await?;
        self.check_is_stopped(id).await?;
        let files = Files(self.records.folder(id));
        let paths: Result<Vec<_>> =
            request.parts.iter().map(|part| part.path(&files, request.generation)).collect();
        let (paths, old_nvram) = (paths?, self.host.domain_nvram(id));
        // A move into the store may have failed before it prepared the guest.
        let adopted = if request.generation == 0 { request.parts.clone() } else { Vec::new() };
        let log = blocking(move || {
            for part in &adopted {
                if let Part::Blank(device) = part {
                    disks::adopt_ephemeral(&files, 0, device)?;
                }
            }
            disks::adopt_nvram(&files, &old_nvram)?;
            console::export_log(&files)
        });
        peer.send(&log.await?).await?;
        for path in paths {
            files::send(peer, &path).await?;
        }
        Ok(())
    }

    async fn check_is_stopped(&self, id: &ServerId) -> Result<()> {
        let libvirt = self.start_and_connect().await?;
        let is_on = libvirt.state(id).await?.is_on();
        let record = self.records.get(id);
        let is_here = matches!(record.transit, None | Some(Transit::Arrived { .. }));
        let problem = match record.power {
            power if power == LastPower::Undefined || !is_here => "is not on the source host",
            _ if is_on => "is running. Stop it first",
            LastPower::Suspended => "is suspended, and its memory cannot be copied. Resume or stop it first",
            _ => return Ok(()),
        };
        Err(Error::Conflict(format!("Server {id} {problem}.")))
    }
}
