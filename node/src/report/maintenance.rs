//! What a node reports about its maintenance.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Why a node serves as little as it can.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Its machine is about to reboot. The next start ends the maintenance, unless an operator had begun it.
    Rebooting,
    /// The node takes work again, and its guests are returning.
    Ending,
    /// The whole cloud is stopping.
    Shutdown,
    /// An operator has begun it, and must end it.
    #[serde(other)]
    Maintenance,
}

impl Phase {
    /// Whether the node hands over what it serves, and takes nothing new.
    pub fn is_away(self) -> bool {
        matches!(self, Phase::Maintenance | Phase::Rebooting)
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Phase::Maintenance => "in maintenance",
            Phase::Rebooting => "preparing to reboot",
            Phase::Ending => "ending its maintenance",
            Phase::Shutdown => "shutting down with the cloud",
        })
    }
}

/// The state of a node's maintenance. The default is a node in service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MaintenanceState {
    pub phase: Option<Phase>,
    /// What the node is doing now.
    pub step: Option<String>,
    /// What the last attempt could not move or bring back. Each is a sentence.
    pub remaining: Vec<String>,
}

impl MaintenanceState {
    pub fn is_away(&self) -> bool {
        self.phase.is_some_and(Phase::is_away)
    }
}
