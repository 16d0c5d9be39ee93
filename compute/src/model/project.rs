//! What users keep beside their servers: key pairs and server groups.

use kodiak_service::clock::Timestamp;
use kodiak_service::{record, words};
use serde::{Deserialize, Serialize};

use super::{GroupId, KeypairId};

words! {
    pub enum KeyKind {
        Ssh = "ssh",
        X509 = "x509",
    }
}

record! {
    /// A user's public key. Private keys are never stored.
    #[derive(Clone, Debug)]
    pub struct Keypair in "compute_keypairs" {
        pub id: KeypairId,
        pub number: i64,
        pub user_id: String,
        pub name: String,
        pub kind: KeyKind,
        pub public_key: String,
        pub fingerprint: String,
        pub created_at: Timestamp,
    }
}

/// A server's copy of its key pair.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PublicKey {
    pub name: String,
    #[serde(rename = "type")]
    pub kind: KeyKind,
    pub data: String,
}

impl From<Keypair> for PublicKey {
    fn from(keypair: Keypair) -> PublicKey {
        PublicKey { name: keypair.name, kind: keypair.kind, data: keypair.public_key }
    }
}

words! {
    pub enum GroupPolicy {
        Affinity = "affinity",
        AntiAffinity = "anti-affinity",
        SoftAffinity = "soft-affinity",
        SoftAntiAffinity = "soft-anti-affinity",
    }
}

record! {
    /// Servers that the scheduler keeps together or apart.
    #[derive(Clone, Debug)]
    pub struct ServerGroup in "compute_server_groups" {
        pub id: GroupId,
        pub project_id: String,
        pub user_id: String,
        pub name: String,
        pub policy: GroupPolicy,
        /// For anti-affinity. The default is 1.
        pub max_per_host: Option<i64>,
        pub created_at: Timestamp,
    }
}
