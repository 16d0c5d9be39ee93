//! The local disks that a host has kept of servers that have left it. See `manager::stale_disks`.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::guest::ServerId;

/// The folder of a guest that was removed because its server had moved.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct StaleCopy {
    pub server: ServerId,
    /// That of the order that removed the guest. The server's was higher.
    pub epoch: i64,
    /// When that was, in Unix seconds by the host's clock. It only makes the name unique.
    pub time: i64,
}

impl StaleCopy {
    /// The folder's name. Releases up to 0.4.0 ignore such a folder.
    pub fn name(&self) -> String {
        format!("{}.stale.{}.{}", self.server, self.epoch, self.time)
    }

    pub fn parse(name: &str) -> Option<StaleCopy> {
        let (server, rest) = name.split_once(".stale.")?;
        let (epoch, time) = rest.split_once('.')?;
        let copy = StaleCopy { server: server.into(), epoch: epoch.parse().ok()?, time: time.parse().ok()? };
        (copy.is_valid() && copy.name() == name).then_some(copy)
    }

    /// Whether the name is safe as a file name.
    pub fn is_valid(&self) -> bool {
        uuid::Uuid::try_parse(&self.server).is_ok()
    }
}

/// What a host reports.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct StaleDisks {
    pub copies: BTreeSet<StaleCopy>,
    /// Whether their file system is nearly full.
    pub is_full: bool,
}
