//! A node with several devices in memory, each of which can be slow, dead or hung.

use std::sync::Arc;
use std::time::Duration;

use kodiak_storage_api::memory::{Faults, MemoryNode};
use kodiak_storage_api::{Clock, DeviceIndex, NodeError};
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;

/// The numbers of a node and of a device in it.
pub type Disk = (usize, usize);

pub struct Conditions {
    pub random: StdRng,
    pub dead: Vec<Disk>,
    pub hung: Vec<Disk>,
    /// Raising it drops the calls that are under way.
    pub generation: u64,
}

pub struct Host {
    number: usize,
    pub devices: Vec<Arc<MemoryNode>>,
    conditions: Arc<Mutex<Conditions>>,
}

impl Host {
    pub fn new(
        number: usize,
        devices: usize,
        clock: &Arc<Clock>,
        conditions: &Arc<Mutex<Conditions>>,
    ) -> Arc<Host> {
        let devices = (0..devices)
            .map(|_| MemoryNode::new(Faults::default(), clock.clone(), || Duration::ZERO))
            .collect();
        Arc::new(Host { number, devices, conditions: conditions.clone() })
    }

    async fn reach(&self, device: DeviceIndex) -> Result<&MemoryNode, NodeError> {
        let disk = (self.number, usize::from(device.0));
        let (generation, delay) = {
            let mut conditions = self.conditions.lock();
            let delay =
                if conditions.hung.contains(&disk) { 25_000 } else { conditions.random.random_range(1..100) };
            (conditions.generation, Duration::from_millis(delay))
        };
        tokio::time::sleep(delay).await;
        let conditions = self.conditions.lock();
        match () {
            () if conditions.generation != generation => Err(NodeError::Overloaded),
            () if conditions.dead.contains(&disk) => Err(NodeError::Unavailable("dead".into())),
            () => Ok(&self.devices[disk.1]),
        }
    }
}

macro_rules! pass {
    // A device in memory cannot store a listing entry for another one, so the proxy is told to write it.
    ($host:ident, write_object($device:ident, $write:ident)) => {{
        let mut write = $write;
        let foreign = write.row.take_if(|row| row.device != $device);
        $host.reach($device).await?.write_object(DeviceIndex(0), write).await?;
        foreign.map_or(Ok(()), |_| Err(NodeError::NoVote))
    }};
    ($host:ident, $method:ident($device:ident $(, $argument:ident)*)) => {
        $host.reach($device).await?.$method(DeviceIndex(0) $(, $argument)*).await
    };
}

kodiak_storage_api::relay!(Host, pass, {
    fn device(&self, name: &str) -> Option<DeviceIndex> {
        name.parse().ok().map(DeviceIndex)
    }
});
