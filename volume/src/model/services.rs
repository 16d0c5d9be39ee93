//! The parts of the service, and what the back ends can do.

use kodiak_service::body::Attributes;
use kodiak_service::clock::Timestamp;
use kodiak_service::{heartbeat, record, words};
use serde::{Deserialize, Serialize};

words! {
    /// What a part does, by the names of Cinder's programs.
    pub enum ServiceKind {
        /// Finds places for volumes.
        Scheduler = "cinder-scheduler",
        /// A back end.
        Volume = "cinder-volume",
        /// Makes backups.
        Backup = "cinder-backup",
    }
}

record! {
    /// A part of the service.
    #[derive(Clone, Debug)]
    pub struct Service in "volume_services" {
        /// The kind and the host.
        pub id: String,
        /// What it does.
        pub kind: ServiceKind,
        /// Where it runs: `HOST`, or `HOST@BACKEND`.
        pub host: String,
        /// The availability zone.
        pub zone: String,
        /// Whether nothing new comes to it.
        pub disabled: bool,
        /// Why.
        pub disabled_reason: Option<String>,
        /// Whether volumes in it are neither made nor deleted.
        pub frozen: bool,
        /// What a back end can do: [`Capabilities`].
        pub capabilities: Attributes,
        /// When it last said that it is there.
        pub updated_at: Timestamp,
    }
}

impl Service {
    /// An enabled service with a heartbeat of now.
    pub fn new(kind: ServiceKind, host: &str, zone: &str) -> Service {
        Service {
            id: format!("{kind} {host}"),
            kind,
            host: host.to_owned(),
            zone: zone.to_owned(),
            disabled: false,
            disabled_reason: None,
            frozen: false,
            capabilities: Attributes::new(),
            updated_at: Timestamp::now(),
        }
    }

    /// The host without the name of the back end.
    pub fn machine(&self) -> &str {
        self.host.split_once('@').map_or(&self.host, |(machine, _)| machine)
    }

    /// Whether this is a back end that can be given a volume now.
    pub fn accepts_volumes(&self) -> bool {
        self.kind == ServiceKind::Volume && self.is_up() && !self.disabled && !self.frozen
    }

    /// Whether both back ends see the same disks.
    pub fn shares_storage_with(&self, other: &Service) -> bool {
        self.location().is_some() && self.location() == other.location()
    }

    /// See [`Capabilities::location_info`].
    pub fn location(&self) -> Option<&str> {
        self.capabilities.get("location_info")?.as_str()
    }

    /// Whether it has said so lately.
    pub fn is_up(&self) -> bool {
        heartbeat::is_up(self.updated_at)
    }

    /// What the back end can do.
    pub fn capabilities(&self) -> Capabilities {
        serde_json::from_value(self.capabilities.clone().into()).unwrap_or_default()
    }

    /// Its one pool, which is called as the back end.
    pub fn pool(&self) -> String {
        format!("{}#{}", self.host, self.host.split_once('@').map_or("", |(_, backend)| backend))
    }
}

/// What a back end can do, as Cinder's scheduler compares it with extra specs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Capabilities {
    /// The name in the configuration.
    pub volume_backend_name: String,
    /// Who made the driver.
    pub vendor_name: String,
    /// The driver's version.
    pub driver_version: String,
    /// How volumes are reached.
    pub storage_protocol: String,
    /// In GiB.
    pub total_capacity_gb: f64,
    /// In GiB.
    pub free_capacity_gb: f64,
    /// What all volumes have been promised, GiB.
    pub provisioned_capacity_gb: f64,
    /// How much more may be promised than there is.
    pub max_over_subscription_ratio: f64,
    /// Kept free, percent.
    pub reserved_percentage: u8,
    /// Whether volumes take only the space of what was written.
    pub thin_provisioning_support: bool,
    /// Whether several may use a volume at once.
    pub multiattach: bool,
    /// Whether the back end itself sees to limits of speed.
    #[serde(rename = "QoS_support")]
    pub qos_support: bool,
    /// Names storage that several nodes can reach. Back ends with the same value see the same disks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub location_info: Option<String>,
}
