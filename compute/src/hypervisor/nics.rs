//! Chooses the queues and offloads of a guest's virtio NICs.

use super::xml::{Element, element};

/// Each queue has a vhost thread on the host.
const MAX_QUEUES: u32 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NicDriver {
    pub queues: u32,
    /// Whether the guest leaves checksums and segmentation to the host.
    pub offloads: bool,
    /// Whether libvirt may use vhost-net, which it does under KVM if it can open `/dev/vhost-net`.
    pub vhost: bool,
}

impl NicDriver {
    /// What hardware version 0 has.
    pub const BASIC: NicDriver = NicDriver { queues: 1, offloads: false, vhost: false };

    pub fn current(vcpus: u32, offloads: bool) -> NicDriver {
        NicDriver { queues: vcpus.clamp(1, MAX_QUEUES), offloads, vhost: true }
    }

    pub fn element(self) -> Element {
        let offloads = ["csum", "gso", "tso4", "tso6", "ecn", "ufo"];
        let off = offloads.into_iter().fold(element("host"), |host, offload| host.with(offload, "off"));
        element("driver")
            .with_optional("name", (!self.vhost).then(|| "qemu".to_owned()).as_ref())
            .with_optional("queues", (self.queues > 1).then(|| self.queues.to_string()).as_ref())
            .children((!self.offloads).then_some(off))
    }
}
