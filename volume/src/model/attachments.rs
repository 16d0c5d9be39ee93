//! Who uses a volume, and who is offered one.

use kodiak_service::clock::Timestamp;
use kodiak_service::{Error, Result, record, words};
use serde_json::Value;

words! {
    /// How far somebody is with using a volume.
    pub enum AttachStatus {
        /// It is kept for them.
        Reserved = "reserved",
        /// They know how to reach it.
        Attaching = "attaching",
        /// They use it.
        Attached = "attached",
        /// They are about to stop.
        Detaching = "detaching",
        /// They could not be let to it.
        ErrorAttaching = "error_attaching",
        /// They could not be parted from it.
        ErrorDetaching = "error_detaching",
    }
}

record! {
    /// Somebody who uses a volume.
    #[derive(Clone, Debug)]
    pub struct Attachment in "volume_attachments" {
        /// The id.
        pub id: String,
        /// Whose volume it is.
        pub project_id: String,
        /// The volume.
        pub volume_id: String,
        /// The server.
        pub instance_id: Option<String>,
        /// The machine that the server is on.
        pub host: Option<String>,
        /// What the volume is called there.
        pub mountpoint: Option<String>,
        /// How far they are.
        pub status: AttachStatus,
        /// `rw` or `ro`, if that was said.
        pub mode: Option<String>,
        /// What they said of themselves, as JSON.
        pub connector: Option<String>,
        /// How the volume is reached, as JSON.
        pub connection: Option<String>,
        /// Since when they use it.
        pub attached_at: Option<Timestamp>,
        /// Since when it is there.
        pub created_at: Timestamp,
        /// Whether the compute service created it.
        pub by_compute: bool,
    }
}

/// Whether a connector asks for an NBD socket of its own, which makes deleting the attachment a fence.
pub fn wants_private_socket(connector: &Value) -> bool {
    connector["private_socket"] == true
}

impl Attachment {
    /// Whether it was last connected with [`wants_private_socket`].
    pub fn has_private_socket(&self) -> bool {
        let connector = self.connector.as_deref().and_then(|text| serde_json::from_str(text).ok());
        connector.is_some_and(|connector| wants_private_socket(&connector))
    }

    /// Whether its connector names another machine than that of a pool.
    pub fn is_remote_from(&self, pool: &str) -> bool {
        let connector: Option<Value> =
            self.connector.as_deref().and_then(|text| serde_json::from_str(text).ok());
        connector
            .is_some_and(|it| it["host"].as_str().is_some_and(|host| pool.split('@').next() != Some(host)))
    }

    /// Whether a fence has begun. The attachment can then only be deleted.
    pub fn is_revoked(&self) -> bool {
        self.status == AttachStatus::Detaching
    }

    /// Refuses an operation that would take the volume from a server without the compute service's knowledge.
    pub fn ensure_not_by_compute(&self) -> Result<()> {
        if !self.by_compute {
            return Ok(());
        }
        let (volume, server) = (&self.volume_id, self.instance_id.as_deref().unwrap_or("SERVER"));
        Err(Error::Conflict(format!(
            "Volume {volume} is attached to server {server}. Detach it from the server instead: \
             openstack server remove volume {server} {volume}"
        )))
    }
}

record! {
    /// An offer of a volume to whoever has the key.
    #[derive(Clone, Debug)]
    pub struct Transfer in "volume_transfers" {
        /// The id.
        pub id: String,
        /// Who offers.
        pub project_id: String,
        /// The volume.
        pub volume_id: String,
        /// Its name.
        pub name: Option<String>,
        /// Of the key, of which nothing can be learned from it.
        pub auth_hash: String,
        /// Whether the volume's snapshots stay behind.
        pub no_snapshots: bool,
        /// Who has taken it.
        pub destination_id: Option<String>,
        /// Whether somebody has.
        pub accepted: bool,
        /// Since when it is there.
        pub created_at: Timestamp,
    }
}
