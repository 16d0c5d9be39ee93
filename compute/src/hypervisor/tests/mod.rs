//! Tests of the hypervisor as a whole. Those in `real*` need QEMU and OVN: `make hypervisor` runs them.

mod contract;
mod definitions;
mod hardware;
mod lab;
mod migration;
mod outage;
mod peers;
mod real;
mod real_hardware;
mod real_migration;
mod real_outage;
mod real_sandbox;
mod xen;

use std::collections::BTreeMap;

use crate::model::guest::{BaseImage, Guest, NetworkId, Nic, PortId, RootDisk, ServerId};
use crate::model::hardware::CURRENT;

const MIB: u64 = 1 << 20;
const HOSTILE_NAME: &str = "</title><devices>'\"&amp;\n\0\u{1b}[2J,file=/etc/passwd";

fn guest() -> Guest {
    let image = BaseImage { id: "guest".into(), format: "qcow2".into(), virtual_size: 128 * MIB };
    Guest {
        id: ServerId::random(),
        epoch: 1,
        name: HOSTILE_NAME.into(),
        vcpus: 1,
        memory_mib: 128,
        root: Some(RootDisk {
            image,
            size: 128 * MIB,
            generation: 1,
            keeps_nvram: false,
            keeps_ephemeral: false,
            must_exist: false,
        }),
        blank_disks: Vec::new(),
        volumes: Vec::new(),
        nics: Vec::new(),
        config_drive: None,
        hardware: BTreeMap::new(),
        hardware_version: CURRENT,
        discs: BTreeMap::new(),
        rescue: None,
    }
}

fn nic(network: &NetworkId, number: u8) -> Nic {
    Nic {
        is_leased: false,
        port: PortId::random(),
        network: network.clone(),
        mac: format!("fa:16:3e:00:00:{number:02x}"),
        mtu: 1500,
    }
}
