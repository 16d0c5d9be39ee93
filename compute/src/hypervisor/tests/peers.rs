//! Tunnels between the hypervisors of one process, which a test can disturb.

use std::collections::BTreeMap;

use async_trait::async_trait;
use kodiak_service::{Error, Result};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, copy, split};
use tokio::sync::{Notify, watch};

use super::super::Hypervisor;
use crate::tunnel::{ByteStream, Dial, Endpoint, Tunnel, splice};

/// The target's two responses before the guest moves.
const HANDSHAKE_BYTES: u64 = 30;
const LIBVIRT_FINISH: [u8; 4] = 306_u32.to_be_bytes();

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fault {
    #[default]
    None,
    /// No tunnel opens until the fault ends.
    HoldAll,
    /// The guest's memory does not move until the fault ends.
    HoldMemory,
    /// The target never hears from the source that the guest has left.
    LoseHandover,
    /// The source's libvirtd never hears that the target has the whole guest.
    LoseFinishReply,
}

#[derive(Default)]
pub struct Peers {
    hosts: Mutex<BTreeMap<String, Hypervisor>>,
    fault: watch::Sender<Fault>,
    /// Notified when a tunnel is being held.
    pub held: Notify,
}

impl Peers {
    pub fn add(&self, name: &str, hypervisor: &Hypervisor) {
        self.hosts.lock().insert(name.into(), hypervisor.clone());
    }

    pub fn inject(&self, fault: Fault) {
        self.fault.send_replace(fault);
    }
}

#[async_trait]
impl Dial for Peers {
    async fn dial(&self, tunnel: Tunnel) -> Result<ByteStream> {
        let Tunnel::Host { host, endpoint } = tunnel else { panic!("unexpected tunnel {tunnel:?}") };
        let fault = *self.fault.borrow();
        if matches!(
            (fault, &endpoint),
            (Fault::HoldAll, _) | (Fault::HoldMemory, Endpoint::MigrationMemory(_))
        ) {
            self.held.notify_one();
            self.fault.subscribe().wait_for(|now| *now != fault).await.map(drop).unwrap();
        }
        let peer = self.hosts.lock().get(&host).cloned();
        let stream =
            peer.ok_or_else(|| Error::Unavailable(format!("{host} is down")))?.accept(&endpoint).await?;
        let (near, far) = tokio::io::duplex(1 << 20);
        match (fault, endpoint) {
            (Fault::LoseHandover, Endpoint::Disks(_)) => tokio::spawn(cut_after_handshake(far, stream)),
            (Fault::LoseFinishReply, Endpoint::Libvirt(_)) => tokio::spawn(cut_at_finish_reply(far, stream)),
            _ => tokio::spawn(splice(far, stream)),
        };
        Ok(Box::new(near))
    }
}

async fn cut_after_handshake(source: DuplexStream, target: ByteStream) {
    let ((mut from_source, mut to_source), (from_target, mut to_target)) = (split(source), split(target));
    let mut handshake = from_target.take(HANDSHAKE_BYTES);
    tokio::select! {
        biased;
        _ = copy(&mut handshake, &mut to_source) => {}
        _ = copy(&mut from_source, &mut to_target) => {}
    }
    // The next byte begins the handover.
    let _ = from_source.read_u8().await;
}

async fn cut_at_finish_reply(source: DuplexStream, target: ByteStream) {
    let ((mut from_source, mut to_source), (mut from_target, mut to_target)) = (split(source), split(target));
    let replies = async {
        while let Ok(length) = from_target.read_u32().await {
            let mut message = vec![0; length as usize - 4];
            from_target.read_exact(&mut message).await.unwrap();
            if message[8..12] == LIBVIRT_FINISH {
                break;
            }
            to_source.write_all(&[&length.to_be_bytes()[..], &message].concat()).await.unwrap();
        }
    };
    tokio::select! {
        () = replies => {}
        _ = copy(&mut from_source, &mut to_target) => {}
    }
}
