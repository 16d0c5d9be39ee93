//! A server: one row that holds its devices too, so that it is read and changed as a whole.

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::Stored;
use kodiak_service::{Error, Result, record};
use serde::{Deserialize, Serialize};

use super::action::Failure;
use super::devices::{NicMapping, PortSource, ROOT_DEVICE, VolumeMapping};
use super::flavor::Flavor;
use super::guest::{BaseImage, BlankDisk, Guest, ImageId, PowerState, RootDisk, ServerId};
use super::hardware::{self, Features};
use super::host::{Claim, Resources};
use super::migration::{Handover, Move};
use super::project::PublicKey;
use super::recovery::Recovery;
use super::restart::Restart;
use super::state::{State, Status, TaskState, VmState};
use super::{DeviceId, FlavorId, GIB, GroupId, MIB, Metadata, bytes, gibibytes, instance_data};

record! {
    /// The fields marked as derived repeat part of `details` for queries; [`Server::derive`] sets them.
    #[derive(Clone, Debug)]
    pub struct Server in "compute_servers" {
        pub id: ServerId,
        pub project_id: String,
        pub user_id: String,
        pub name: String,
        pub hostname: String,
        pub description: Option<String>,
        /// Derived.
        pub status: Status,
        pub vm_state: VmState,
        pub task_state: Option<TaskState>,
        pub power_state: PowerState,
        pub host: Option<String>,
        /// Derived: the second host of a server that is moving.
        pub other_host: Option<String>,
        pub zone: Option<String>,
        /// Derived.
        pub flavor_id: FlavorId,
        /// Derived: what counts against the quota.
        pub vcpus: i64,
        /// Derived: what counts against the quota.
        pub memory_mib: i64,
        /// The image that the user chose. After a shelve, the root disk is based on another.
        pub image_id: Option<ImageId>,
        /// Derived.
        pub root_image_id: Option<ImageId>,
        /// Derived.
        pub rescue_image_id: Option<ImageId>,
        /// Derived.
        pub key_name: Option<String>,
        pub group_id: Option<GroupId>,
        pub reservation_id: String,
        pub launch_index: i64,
        pub config_drive: bool,
        /// Derived.
        pub locked: bool,
        pub details: Stored<Details>,
        /// Derived.
        pub deleted: bool,
        pub created_at: Timestamp,
        pub updated_at: Timestamp,
        pub launched_at: Option<Timestamp>,
        pub terminated_at: Option<Timestamp>,
    }
}

/// The part of a server that no query needs as a column.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Details {
    pub flavor: Flavor,
    pub resize: Option<Resize>,
    /// What the host's counters include. Only the store changes it.
    pub claim: Option<Claim>,
    /// What the counters of a move's other host include.
    pub other_claim: Option<Claim>,
    /// See [`Server::epoch`].
    #[serde(default)]
    pub epoch: i64,
    /// The first epoch that the server's host was given.
    #[serde(default)]
    pub host_epoch: i64,
    pub moving: Option<Move>,
    /// The host that the server has left for its maintenance, and returns to. Any other move clears it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home: Option<String>,
    /// Set while ports or volumes are not yet bound to the server's host alone. No guest starts before that is done.
    pub handover: Option<Handover>,
    pub placement: Placement,
    /// The base of the local root disk. A server that boots from a volume has none.
    pub root: Option<BaseImage>,
    /// Counts the replacements of the local disks.
    pub generation: i64,
    /// See [`RootDisk::keeps_nvram`].
    #[serde(default)]
    pub keeps_nvram: bool,
    /// See [`RootDisk::keeps_ephemeral`].
    #[serde(default)]
    pub keeps_ephemeral: bool,
    /// The firmware that the user chose at launch. A rebuild keeps it, unless the new image names one.
    #[serde(default)]
    pub firmware: Option<String>,
    pub rescue: Option<BaseImage>,
    /// The properties of the rescue image, if it is not the server's own. They choose the hardware during the rescue.
    #[serde(default)]
    pub rescue_properties: Option<Metadata>,
    /// The snapshot of a shelved server, which is deleted when it is no longer shelved.
    pub shelved_image: Option<ImageId>,
    /// The properties of the boot image, which snapshots inherit.
    pub image_properties: Metadata,
    /// See [`hardware`].
    #[serde(default)]
    pub hardware_version: u32,
    pub ephemeral_device: Option<String>,
    pub swap_device: Option<String>,
    pub volumes: Vec<VolumeMapping>,
    pub nics: Vec<NicMapping>,
    pub metadata: Metadata,
    pub tags: BTreeSet<String>,
    pub key: Option<PublicKey>,
    /// In Base64.
    pub user_data: Option<String>,
    /// The `adminPass` of a request, encrypted. It is kept until the guest has been started with it.
    pub encrypted_admin_password: Option<String>,
    /// What the guest posted to the metadata service, encrypted by it with the server's public key.
    pub posted_password: Option<String>,
    pub access_ipv4: String,
    pub access_ipv6: String,
    pub auto_disk_config: bool,
    pub lock: Option<Lock>,
    pub fault: Option<Fault>,
    /// Set while the guest is paused because the storage of a disk is full.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub out_of_space_since: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<Recovery>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart: Option<Restart>,
    #[serde(default, rename = "resume_after_restore", skip_serializing_if = "Option::is_none")]
    pub resume: Option<Resume>,
    /// The number of the newest action.
    pub actions: i64,
}

/// A server that the restore of a checkpoint has shelved, and that is to get a host again.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Resume {
    pub attempts: u32,
    pub stays_stopped: bool,
    /// It applies while this is the number of the server's newest action.
    pub action: i64,
}

/// A resize or cold migration that has been neither confirmed nor reverted.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Resize {
    /// The new flavor until the guest has it, then the old one. The server is counted for the larger of the two.
    pub other: Flavor,
    pub was_stopped: bool,
}

/// What the user asked of the scheduler.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Placement {
    pub zone: Option<String>,
    pub host: Option<String>,
    pub same_host: Vec<ServerId>,
    pub different_host: Vec<ServerId>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Lock {
    /// Only an administrator removes such a lock.
    pub by_admin: bool,
    pub reason: Option<String>,
}

/// Why a server is in the error state, or cannot leave a host that is down.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Fault {
    pub failure: Failure,
    pub at: Timestamp,
}

impl Details {
    /// The details of a server that has nothing but a flavor.
    pub fn new(flavor: Flavor) -> Details {
        Details {
            flavor,
            resize: None,
            claim: None,
            other_claim: None,
            epoch: 0,
            host_epoch: 0,
            moving: None,
            home: None,
            handover: None,
            placement: Placement::default(),
            root: None,
            generation: 0,
            keeps_nvram: false,
            keeps_ephemeral: false,
            firmware: None,
            rescue: None,
            rescue_properties: None,
            shelved_image: None,
            image_properties: Metadata::new(),
            hardware_version: hardware::CURRENT,
            ephemeral_device: None,
            swap_device: None,
            volumes: Vec::new(),
            nics: Vec::new(),
            metadata: Metadata::new(),
            tags: BTreeSet::new(),
            key: None,
            user_data: None,
            encrypted_admin_password: None,
            posted_password: None,
            access_ipv4: String::new(),
            access_ipv6: String::new(),
            auto_disk_config: false,
            lock: None,
            fault: None,
            out_of_space_since: None,
            recovery: None,
            restart: None,
            resume: None,
            actions: 0,
        }
    }

    pub fn volume(&mut self, id: &DeviceId) -> Option<&mut VolumeMapping> {
        self.volumes.iter_mut().find(|mapping| mapping.id == *id)
    }

    pub fn nic(&mut self, id: &DeviceId) -> Option<&mut NicMapping> {
        self.nics.iter_mut().find(|nic| nic.id == *id)
    }

    /// NICs with a chosen address come first, so that no other port of the server takes that address.
    pub fn nics_in_binding_order(&self) -> impl Iterator<Item = &NicMapping> {
        let (chosen, others): (Vec<_>, Vec<_>) = self
            .nics
            .iter()
            .partition(|nic| matches!(&nic.source, PortSource::New(new) if new.address.is_some()));
        chosen.into_iter().chain(others)
    }

    pub fn root_volume(&self) -> Option<&VolumeMapping> {
        self.volumes.iter().find(|mapping| mapping.device == ROOT_DEVICE)
    }

    /// The first unused disk name after the root disk's.
    pub fn free_device(&self) -> Result<String> {
        self.free_device_where(|_| true)
    }

    /// Whether a volume with this name is on a bus without hot-plug.
    pub fn is_fixed_device(&self, name: &str) -> bool {
        let count = hardware::fixed_disks(&self.image_properties);
        ('a'..='z').take(count).any(|letter| name.ends_with(letter))
    }

    pub fn free_device_where(&self, suits: impl Fn(&str) -> bool) -> Result<String> {
        let blank = self.ephemeral_device.iter().chain(&self.swap_device);
        let used: BTreeSet<&String> =
            self.volumes.iter().map(|mapping| &mapping.device).chain(blank).collect();
        let free =
            ('b'..='z').map(|letter| format!("vd{letter}")).find(|name| !used.contains(name) && suits(name));
        free.ok_or_else(|| {
            Error::Refused("A server can have at most 26 disks. Detach a volume first.".into())
        })
    }

    /// Reserves names for the ephemeral and swap disks of `flavor`.
    pub fn name_blank_disks(&mut self, flavor: &Flavor) -> Result<()> {
        if flavor.ephemeral_gib > 0 && self.ephemeral_device.is_none() {
            self.ephemeral_device = Some(self.free_device()?);
        }
        if flavor.swap_mib > 0 && self.swap_device.is_none() {
            self.swap_device = Some(self.free_device()?);
        }
        Ok(())
    }

    /// The bytes of the local root disk with `flavor`.
    pub fn root_size(&self, flavor: &Flavor) -> u64 {
        self.root.as_ref().map_or(0, |image| bytes(flavor.root_gib, GIB).max(image.virtual_size))
    }

    /// What the server consumes on a host.
    pub fn resources(&self) -> Resources {
        self.largest_of(&[&self.flavor, self.other_flavor()])
    }

    /// The hardware that the server has when it is not rescued. The API has checked its image and flavor.
    pub fn features(&self) -> Features {
        let requested = hardware::requested(&self.image_properties, &self.flavor);
        Features::new(self.hardware_version, &requested, self.flavor.vcpu_count()).unwrap_or_default()
    }

    /// The lowest hardware version with which a host can run the server as it was requested.
    pub fn least_host_version(&self) -> u32 {
        let asks_for_more = [&self.flavor, self.other_flavor()].into_iter().any(|flavor| {
            let requested = hardware::requested(&self.image_properties, flavor);
            hardware::beyond_version_0(&requested, flavor.vcpu_count()).is_some()
        });
        let has_cd = self.root.as_ref().is_some_and(BaseImage::is_iso)
            || self.volumes.iter().any(|mapping| mapping.disc.is_some());
        if asks_for_more || has_cd { self.hardware_version } else { 0 }
    }

    /// A rescue image chooses the hardware, except for the TPM, whose state belongs to the server.
    fn hardware(&self) -> Metadata {
        let own = hardware::requested(&self.image_properties, &self.flavor);
        let Some(rescue) = self.rescue.as_ref().and(self.rescue_properties.as_ref()) else { return own };
        let is_tpm = |(name, _): &(String, String)| name.starts_with("hw_tpm_");
        let rescue = hardware::requested(rescue, &self.flavor).into_iter().filter(|entry| !is_tpm(entry));
        rescue.chain(own.into_iter().filter(is_tpm)).collect()
    }

    pub fn other_flavor(&self) -> &Flavor {
        self.resize.as_ref().map_or(&self.flavor, |resize| &resize.other)
    }

    fn largest_of(&self, flavors: &[&Flavor]) -> Resources {
        let most =
            |amount: &dyn Fn(&Flavor) -> i64| flavors.iter().copied().map(amount).max().unwrap_or_default();
        let disk = |flavor: &Flavor| {
            gibibytes(self.root_size(flavor)) + flavor.ephemeral_gib + gibibytes(bytes(flavor.swap_mib, MIB))
        };
        Resources {
            vcpus: most(&|flavor| flavor.vcpus),
            memory_mib: most(&|flavor| flavor.memory_mib),
            disk_gib: most(&disk),
        }
    }

    fn blank_disks(&self) -> Vec<BlankDisk> {
        let disk = |device: &Option<String>, size: u64, swap: bool| {
            device.clone().filter(|_| size > 0).map(|device| BlankDisk { device, size, swap })
        };
        let ephemeral = disk(&self.ephemeral_device, bytes(self.flavor.ephemeral_gib, GIB), false);
        ephemeral.into_iter().chain(disk(&self.swap_device, bytes(self.flavor.swap_mib, MIB), true)).collect()
    }
}

impl Server {
    /// A server that is about to be built.
    pub fn new(project: &str, user: &str, name: &str, details: Details) -> Server {
        let (id, now) = (ServerId::random(), Timestamp::now());
        Server {
            hostname: hostname(name, &id),
            id,
            project_id: project.into(),
            user_id: user.into(),
            name: name.into(),
            description: None,
            status: Status::Build,
            vm_state: VmState::Building,
            task_state: None,
            power_state: PowerState::Unknown,
            host: None,
            other_host: None,
            zone: details.placement.zone.clone(),
            flavor_id: details.flavor.id.clone(),
            vcpus: 0,
            memory_mib: 0,
            image_id: None,
            root_image_id: None,
            rescue_image_id: None,
            key_name: None,
            group_id: None,
            reservation_id: String::new(),
            launch_index: 0,
            config_drive: false,
            locked: false,
            details: Stored(details),
            deleted: false,
            created_at: now,
            updated_at: now,
            launched_at: None,
            terminated_at: None,
        }
    }

    pub fn state(&self) -> State {
        let resized_while_stopped = self.details.resize.as_ref().is_some_and(|resize| resize.was_stopped);
        State { vm: self.vm_state, task: self.task_state, resized_while_stopped }
    }

    /// Whether its build has failed. Such a server has no data, and only its owner can do anything about it.
    pub fn has_failed_to_launch(&self) -> bool {
        self.vm_state == VmState::Error && self.launched_at.is_none()
    }

    /// Brings the derived columns up to date.
    pub fn derive(&mut self) {
        self.status = self.state().status();
        self.deleted = self.vm_state == VmState::Deleted;
        self.other_host = self.second_host().map(String::from);
        let details = &self.details;
        let in_use =
            |image: &Option<BaseImage>| image.as_ref().filter(|_| !self.deleted).map(|it| it.id.clone());
        Resources { vcpus: self.vcpus, memory_mib: self.memory_mib, .. } = details.resources();
        self.flavor_id = details.flavor.id.clone();
        self.root_image_id = in_use(&details.root);
        self.rescue_image_id = in_use(&details.rescue);
        self.key_name = details.key.as_ref().map(|key| key.name.clone());
        self.locked = details.lock.is_some();
    }

    /// What its host should be counting for it.
    pub fn claim(&self) -> Option<Claim> {
        let details = &self.details;
        let resources = match details.moving {
            Some(_) => details.largest_of(&[&details.flavor]),
            None => details.resources(),
        };
        self.host.clone().map(|host| Claim { host, resources })
    }

    /// What the other host of a move should be counting. In a resize, each host counts its own flavor.
    pub fn other_claim(&self) -> Option<Claim> {
        let resources = self.details.largest_of(&[self.details.other_flavor()]);
        self.second_host().map(|host| Claim { host: host.into(), resources })
    }

    /// The configuration that the guest should have now.
    pub fn guest(&self, with_config_drive: bool) -> Guest {
        let details = &self.details;
        let (size, generation) = (details.root_size(&details.flavor), details.generation);
        let discs = details.volumes.iter().filter_map(|mapping| mapping.volume.clone().zip(mapping.disc));
        let config_drive =
            || instance_data::config_drive(self).map(|(path, data)| (path, STANDARD.encode(data))).collect();
        Guest {
            id: self.id.clone(),
            epoch: self.epoch(),
            name: self.name.clone(),
            vcpus: details.flavor.vcpu_count(),
            memory_mib: details.flavor.memory_mib.unsigned_abs(),
            root: details.root.clone().map(|image| RootDisk {
                image,
                size,
                generation,
                keeps_nvram: details.keeps_nvram,
                keeps_ephemeral: details.keeps_ephemeral,
                must_exist: false,
            }),
            blank_disks: details.blank_disks(),
            volumes: details.volumes.iter().filter_map(VolumeMapping::disk).collect(),
            nics: details.nics.iter().filter_map(NicMapping::plugged).map(|port| port.nic.clone()).collect(),
            config_drive: (with_config_drive && self.config_drive).then(config_drive),
            hardware: details.hardware(),
            hardware_version: details.hardware_version,
            discs: discs.collect(),
            rescue: details.rescue.clone(),
        }
    }
}

/// A DNS label made from a server's name.
pub fn hostname(name: &str, id: &ServerId) -> String {
    let label = name.chars().filter_map(|letter| match letter {
        ' ' | '_' | '.' | '-' => Some('-'),
        _ => Some(letter.to_ascii_lowercase()).filter(char::is_ascii_alphanumeric),
    });
    match label.take(63).collect::<String>().trim_matches('-') {
        "" => format!("server-{id}"),
        label => label.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_gives_a_valid_hostname() {
        let of = |name: &str| hostname(name, &"1".into());
        assert_eq!(of("Web Server_1.example"), "web-server-1-example");
        assert_eq!(of("$(reboot); <x>"), "reboot-x");
        assert_eq!(of("서버"), "server-1");
        assert_eq!(of(&"a".repeat(255)).len(), 63);
    }
}
