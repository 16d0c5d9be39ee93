//! Remembers the positions of devices outside their disks, so that a disk restored from a snapshot is noticed.
//!
//! `docs/design/rollback.md` has the protocol.

mod exchange;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Result;
use kodiak_proxy::store::Store;
use kodiak_storage_api::checked_json;
use kodiak_storage_node::{Node, Positions};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::config::settings::Settings;
use crate::placement::{device_list, stored_map};

/// Between two updates. A rollback by less than about twice this time can go unnoticed.
const INTERVAL: Duration = Duration::from_secs(1);

/// Positions by node name.
type Records = BTreeMap<String, Positions>;

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Saved {
    /// The ID of the cluster or the standalone store. Earlier releases did not write it.
    store: Option<String>,
    nodes: Records,
    /// See [`Node::last_acceptance`].
    last_acceptance: u64,
}

impl Saved {
    /// Another store's positions would make every disk of the same name look rolled back.
    fn read_own(file: &Path, store: &str) -> Saved {
        let saved = Saved::read(file);
        if saved.store.as_ref().is_some_and(|other| other != store) {
            tracing::warn!(file = %file.display(), "ignored the disk positions of another store");
            return Saved::default();
        }
        saved
    }

    fn read(file: &Path) -> Saved {
        let read = std::fs::read(file).and_then(|text| Ok(checked_json::from_slice::<Saved>(&text)?));
        read.unwrap_or_else(|error| {
            if error.kind() != std::io::ErrorKind::NotFound {
                tracing::warn!(file = %file.display(), %error, "cannot read the remembered disk positions");
            }
            Saved::default()
        })
    }
}

/// This node as a witness of its own devices, and of those of other members.
pub struct Witness {
    name: String,
    /// See [`Saved::store`].
    store: String,
    node: Arc<Node>,
    file: PathBuf,
    records: Mutex<Records>,
    /// The content of the file. Locked while that is written.
    saved: Mutex<Saved>,
    cluster: OnceLock<exchange::Cluster>,
}

impl Witness {
    /// Compares the devices with the data directory and with each other. Call it before they get their partitions.
    pub async fn start(settings: &Settings, node: Arc<Node>) -> Result<Arc<Witness>> {
        let store = match &settings.cluster.folder {
            Some(folder) => stored_map(folder, &settings.cluster.node)?.cluster,
            None => device_list(settings)?.0,
        };
        let store = hex::encode(store.0);
        // Several standalone stores can share a folder.
        let file = match settings.cluster.folder {
            Some(_) => settings.state_file("positions.json"),
            None => settings.state_file(&format!("positions-{}.json", &store[..8])),
        };

        let saved = Saved::read_own(&file, &store);
        node.note_acceptance(saved.last_acceptance);
        let witness = Arc::new(Witness {
            name: settings.cluster.node.clone(),
            store,
            node,
            file,
            records: Mutex::new(saved.nodes.clone()),
            saved: Mutex::new(saved),
            cluster: OnceLock::new(),
        });

        witness.check(witness.record_of(&witness.name)).await;
        tokio::spawn(witness.clone().run());
        Ok(witness)
    }

    /// Lets a rolled-back device vote without a backfill, after telling the other members.
    pub async fn accept(self: &Arc<Self>, store: &Store, device: &str) -> Result<()> {
        self.node.note_acceptance(store.shared_clock().now().micros());
        self.update(INTERVAL).await;
        Ok(self.node.accept_rolled_back(&store.current_map(), device).await?)
    }

    async fn run(self: Arc<Self>) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            self.update(Duration::ZERO).await;
        }
    }

    /// Records the last writes before the node stops. The devices save each other's positions one update later.
    pub async fn finish(self: &Arc<Self>) {
        self.update(INTERVAL).await;
        let _ = timeout(INTERVAL, self.node.advance_positions()).await;
    }

    async fn update(self: &Arc<Self>, wait_for_peers: Duration) {
        // A slow disk must not hold up the positions of the others.
        let _ = timeout(INTERVAL, self.node.advance_positions()).await;
        self.records.lock().entry(self.name.clone()).or_default().extend(self.node.positions());
        self.exchange_with_all(wait_for_peers).await;

        let witness = self.clone();
        let _ = spawn_blocking(move || witness.save()).await;
    }

    fn record_of(&self, node: &str) -> Positions {
        self.records.lock().get(node).cloned().unwrap_or_default()
    }

    async fn check(&self, remembered: Positions) {
        let node = self.node.clone();
        let _ = spawn_blocking(move || node.check_positions(&remembered)).await;
    }

    /// The data directory may be full or read-only. The next update tries again.
    fn save(&self) {
        let mut saved = self.saved.lock();
        let records = Saved {
            store: Some(self.store.clone()),
            nodes: self.records.lock().clone(),
            last_acceptance: self.node.last_acceptance(),
        };
        if records == *saved {
            return;
        }
        let text = checked_json::to_vec(&records).map_err(std::io::Error::other);
        match text.and_then(|text| kodiak_cluster::file::replace(&self.file, &text)) {
            Ok(()) => *saved = records,
            Err(error) => {
                tracing::debug!(file = %self.file.display(), %error, "failed to save the disk positions")
            }
        }
    }
}
