//! Reads the configuration file of a Proxmox guest. With its disks, that becomes an [`Ova`].

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use tar::Header;

use super::archive::{Archive, BLOCK};
use super::descriptor::{Disk, MAX_DISKS, Machine, Nic};
use super::manifest::Manifest;
use super::{Data, Ova, invalid, printable};
use crate::Result;

/// In the order in which Proxmox looks for a boot disk.
const BUSES: [&str; 4] = ["ide", "scsi", "virtio", "sata"];
const LEFT_OUT: [&str; 9] =
    ["args", "audio", "hostpci", "ivshmem", "parallel", "unused", "usb", "virtiofs", "cdrom"];

/// A virtual machine of Proxmox, without its data.
pub struct ProxmoxGuest {
    machine: Machine,
    disks: Vec<ProxmoxDisk>,
}

/// A hard disk in a guest's configuration.
#[derive(Debug)]
#[non_exhaustive]
pub struct ProxmoxDisk {
    /// Its key, such as `scsi0`.
    pub slot: String,
    /// Such as `local-lvm:vm-100-disk-0`.
    pub volume: String,
    /// In bytes, or 0 if the configuration does not say.
    pub size: u64,
}

/// The settings in effect. Snapshots and pending changes follow in sections of their own.
struct Config(BTreeMap<String, String>);

/// A value such as `local:100/disk.raw,size=32G`. Its first part need not have a name.
fn property<'a>(value: &'a str, name: &str) -> Option<&'a str> {
    value.split(',').find_map(|part| part.trim().strip_prefix(name)?.strip_prefix('='))
}

fn main_property<'a>(value: &'a str, name: &str) -> Option<&'a str> {
    property(value, name).or_else(|| value.split(',').find(|part| !part.contains('=')))
}

fn bytes(size: &str) -> Option<u64> {
    let power = ["K", "M", "G", "T"].iter().position(|unit| size.ends_with(unit));
    let Some(power) = power else { return size.parse().ok() };
    let count =
        size[..size.len() - 1].parse::<f64>().ok().filter(|count| count.is_finite() && *count >= 0.0)?;
    Some((count * 1024_f64.powi(power as i32 + 1)) as u64)
}

impl Config {
    fn parse(text: &str) -> Result<Config> {
        let mut settings = BTreeMap::new();
        let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
        for line in lines.take_while(|line| !line.starts_with('[')) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let Some((key, value)) = line.split_once(':') else {
                return Err(invalid(format!("{:?} is no setting of a Proxmox guest", printable(line))));
            };
            let key = printable(key);
            if settings.insert(key.clone(), value.trim().to_owned()).is_some() {
                return Err(invalid(format!("the setting {key:?} occurs twice")));
            }
        }
        Ok(Config(settings))
    }

    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    fn number(&self, key: &str, default: u64) -> Result<u64> {
        let Some(value) = self.get(key) else { return Ok(default) };
        let number = main_property(value, "current").and_then(|text| text.parse::<u32>().ok());
        let number = number.filter(|number| *number > 0).map(u64::from);
        number
            .ok_or_else(|| invalid(format!("{key} is {:?}, and must be a positive number", printable(value))))
    }

    /// The keys and values of `prefix0`, `prefix1` and so on, by number.
    fn numbered(&self, prefix: &str) -> Vec<(&str, &str)> {
        let number = |key: &str| key.strip_prefix(prefix)?.parse::<u32>().ok();
        let mut found: Vec<(&str, &str)> = self
            .0
            .iter()
            .filter(|(key, _)| number(key).is_some())
            .map(|(key, value)| (&**key, &**value))
            .collect();
        found.sort_by_key(|(key, _)| number(key));
        found
    }

    fn drives(&self) -> impl Iterator<Item = (&str, &str)> {
        BUSES.into_iter().flat_map(|bus| self.numbered(bus))
    }

    fn check_kind(&self) -> Result<()> {
        if self.get("rootfs").is_some() {
            return Err(invalid("it is a container, and only virtual machines can be imported"));
        }
        if self.get("vmstate").is_some() {
            return Err(invalid("it is hibernated. Resume it, and shut it down"));
        }
        match self.get("arch") {
            None | Some("x86_64") => Ok(()),
            Some(other) => {
                Err(invalid(format!("its architecture is {:?}, and servers are x86-64", printable(other))))
            }
        }
    }

    /// The boot disk is first.
    fn disks(&self) -> Result<Vec<ProxmoxDisk>> {
        let mut disks = Vec::new();
        for (slot, value) in self.drives().filter(|(_, value)| !is_cd(value)) {
            let volume = main_property(value, "file").or(property(value, "volume")).unwrap_or_default();
            let size = property(value, "size").map_or(Some(0), bytes);
            let size = size.ok_or_else(|| invalid(format!("the size of {slot} is not valid")))?;
            disks.push(ProxmoxDisk { slot: slot.to_owned(), volume: printable(volume), size });
        }
        if !(1..=MAX_DISKS).contains(&disks.len()) {
            return Err(invalid(format!("it has {} disks, and a server has 1 to {MAX_DISKS}", disks.len())));
        }

        let order = self.get("boot").and_then(|boot| property(boot, "order")).or(self.get("bootdisk"));
        let position = |slot: &str| disks.iter().position(|disk| disk.slot == slot);
        let boot = order.and_then(|order| order.split(';').find_map(position)).unwrap_or(0);
        disks[..=boot].rotate_right(1);
        Ok(disks)
    }

    /// As an OVF descriptor would name it.
    fn controller(&self, slot: &str) -> String {
        match slot.trim_end_matches(|letter: char| letter.is_ascii_digit()) {
            "scsi" => printable(self.get("scsihw").unwrap_or("lsi")),
            "sata" => "ahci".to_owned(),
            bus => bus.to_owned(),
        }
    }

    fn nics(&self) -> Vec<Nic> {
        let describe = |value: &str| {
            let first = value.split([',', '=']).next().unwrap_or_default();
            let model = property(value, "model").unwrap_or(first);
            let bridge = property(value, "bridge").unwrap_or_default();
            let tag = property(value, "tag").map(|tag| format!(".{tag}")).unwrap_or_default();
            Nic {
                model: printable(model),
                network: printable(&format!("{bridge}{tag}")),
                mac: printable(property(value, "macaddr").or(property(value, model)).unwrap_or_default()),
            }
        };
        self.numbered("net").into_iter().map(|(_, value)| describe(value)).collect()
    }

    fn system(&self) -> &'static str {
        match self.get("ostype") {
            Some("l24" | "l26") => "linux",
            Some(name) if name.starts_with('w') => "windows",
            _ => "",
        }
    }

    fn losses(&self) -> Vec<String> {
        let mut losses = Vec::new();
        if self.get("tpmstate0").is_some() {
            losses.push(
                "The TPM and its keys are left out. An encrypted disk will need its recovery key.".into(),
            );
        }

        let is_left_out =
            |key: &&str| LEFT_OUT.contains(&key.trim_end_matches(|it: char| it.is_ascii_digit()));
        let cds = self.drives().filter(|(_, value)| is_cd(value)).map(|(slot, _)| slot);
        let dropped: Vec<&str> = cds.chain(self.0.keys().map(String::as_str).filter(is_left_out)).collect();
        if !dropped.is_empty() {
            losses.push(format!("These devices are left out: {}.", dropped.join(", ")));
        }
        if self.drives().any(|(_, value)| value.contains("cloudinit")) {
            losses.push(
                "cloud-init will see a new instance, and may replace the guest's ssh host keys.".into(),
            );
        }
        losses
    }
}

fn is_cd(drive: &str) -> bool {
    property(drive, "media") == Some("cdrom") || drive.contains("cloudinit")
}

impl ProxmoxGuest {
    /// `text` is a file such as `100.conf`, or the output of `qm config`.
    pub fn parse(text: &str) -> Result<ProxmoxGuest> {
        let config = Config::parse(text)?;
        config.check_kind()?;
        let disks = config.disks()?;

        let uefi = config.get("bios") == Some("ovmf");
        let has_keys = config.get("efidisk0").and_then(|it| property(it, "pre-enrolled-keys")) == Some("1");
        let describe = |disk: &ProxmoxDisk| Disk {
            file: Some(disk.slot.clone()),
            size_gib: disk.size.div_ceil(1 << 30).max(1),
            controller: config.controller(&disk.slot),
        };
        let machine = Machine {
            name: printable(config.get("name").unwrap_or_default()),
            vcpus: config.number("vcpus", config.number("sockets", 1)? * config.number("cores", 1)?)?,
            memory_mib: config.number("memory", 512)?,
            uefi,
            secure_boot: uefi && has_keys,
            system: config.system().to_owned(),
            disks: disks.iter().map(describe).collect(),
            nics: config.nics(),
            losses: config.losses(),
        };
        Ok(ProxmoxGuest { machine, disks })
    }

    /// The disks that [`ProxmoxGuest::with_disks`] needs, the boot disk first.
    pub fn disks(&self) -> &[ProxmoxDisk] {
        &self.disks
    }

    /// Takes the length and the content of each disk's file, in the order of [`ProxmoxGuest::disks`].
    pub fn with_disks(mut self, files: Vec<(u64, Data)>) -> Result<Ova> {
        let mut entries = Vec::new();
        for ((disk, described), (length, data)) in self.disks.iter().zip(&mut self.machine.disks).zip(files) {
            described.size_gib = described.size_gib.max(length.div_ceil(1 << 30));
            entries.push(entry(&disk.slot, length, data)?);
        }
        let archive = Archive::new(stream::iter(entries).flatten().boxed());
        Ok(Ova { archive, machine: self.machine, manifest: Manifest::default(), found: Vec::new() })
    }
}

/// A file as part of a tar archive. It fails unless the file has exactly `length` bytes.
fn entry(slot: &str, length: u64, data: Data) -> Result<Data> {
    let mut header = Header::new_gnu();
    header.set_path(slot).map_err(invalid)?;
    header.set_size(length);
    header.set_cksum();

    let changed = format!("the file of {slot} has changed its size. Shut the guest down first");
    let checked = stream::try_unfold((data, length), move |(mut data, remaining)| {
        let changed = invalid(&changed);
        async move {
            let Some(piece) = data.try_next().await? else {
                return if remaining == 0 { Ok(None) } else { Err(changed) };
            };
            let remaining = remaining.checked_sub(piece.len() as u64).ok_or(changed)?;
            Ok(Some((piece, (data, remaining))))
        }
    });

    let header = Bytes::copy_from_slice(header.as_bytes());
    let padding = Bytes::from(vec![0; (length.next_multiple_of(BLOCK) - length) as usize]);
    Ok(stream::iter([Ok(header)]).chain(checked).chain(stream::iter([Ok(padding)])).boxed())
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = "\u{feff}#A note: it matters\r
bios: ovmf\r
boot: order=ide2;scsi10;net0
cores: 2
efidisk0: local-lvm:vm-100-disk-0,efitype=4m,pre-enrolled-keys=1,size=4M
ide2: local:iso/debian.iso,media=cdrom,size=600M
memory: current=2048
name: wiki
net0: virtio=BC:24:11:00:00:01,bridge=vmbr0
ostype: win11
scsi10: local-lvm:vm-100-disk-1,iothread=1,size=32G
scsi2: file=local:100/vm-100-disk-2.qcow2,size=1.5T
scsihw: virtio-scsi-single
sockets: 2
unused0: local-lvm:vm-100-disk-9

[before-upgrade]
cores: 9
scsi3: local-lvm:vm-100-disk-3,size=1G
";

    fn refusal(text: &str) -> String {
        ProxmoxGuest::parse(text).err().unwrap().message
    }

    #[test]
    fn the_current_settings_describe_the_machine() {
        let ProxmoxGuest { machine, disks } = ProxmoxGuest::parse(CONFIG).unwrap();

        assert_eq!((machine.name.as_str(), machine.vcpus, machine.memory_mib), ("wiki", 4, 2048));
        assert!(machine.uefi && machine.secure_boot && machine.system == "windows");
        assert_eq!(Vec::from_iter(machine.nics.iter().map(|nic| &nic.model)), ["virtio"]);
        assert_eq!(machine.losses, ["These devices are left out: ide2, unused0."]);
        let found: Vec<_> = disks.iter().map(|it| (&*it.slot, &*it.volume, it.size >> 30)).collect();
        assert_eq!(
            found,
            [("scsi10", "local-lvm:vm-100-disk-1", 32), ("scsi2", "local:100/vm-100-disk-2.qcow2", 1536)]
        );
    }

    #[test]
    fn what_cannot_become_a_server_is_refused() {
        for (text, reason) in [
            ("rootfs: local:vm-1-disk-0", "container"),
            ("scsi0: a:b\nvmstate: a:c", "hibernated"),
            ("scsi0: a:b\narch: aarch64", "aarch64"),
            ("ide2: none,media=cdrom", "0 disks"),
            ("scsi0: a:b\ncores: 0", "cores"),
            ("scsi0: a:b,size=big", "size of scsi0"),
            ("scsi0: a:b\nscsi0: a:c", "twice"),
            ("<Envelope>", "no setting"),
        ] {
            assert!(refusal(text).contains(reason), "{text}: {}", refusal(text));
        }
    }

    #[tokio::test]
    async fn a_disk_that_changes_its_size_fails_the_import() {
        for (length, is_right) in [(3, false), (4, true), (5, false)] {
            let data = stream::iter([Ok(Bytes::from("data"))]).boxed();
            let ova = ProxmoxGuest::parse("scsi0: a:b").unwrap().with_disks(vec![(length, data)]).unwrap();
            assert_eq!(ova.verify().await.is_ok(), is_right, "{length}");
        }
    }
}
