//! Types and state machines. Nothing here does I/O.

pub mod action;
pub mod backup;
mod change;
pub mod devices;
pub mod disk_plan;
pub mod flavor;
pub mod guest;
pub mod hardware;
pub mod host;
pub mod instance_data;
pub mod metrics;
pub mod migration;
pub mod move_plan;
pub mod plan;
pub mod project;
pub mod recovery;
pub mod requirements;
pub mod restart;
pub mod restore_point;
pub mod server;
pub mod stale;
pub mod state;

use std::collections::BTreeMap;

use kodiak_service::ids;

ids! {
    /// Identifies an entry of a server's history.
    pub struct ActionId;
    /// Identifies a volume mapping or a NIC of a server, also before its volume or port exists.
    pub struct DeviceId;
    /// Identifies a flavor. Administrators may choose it.
    pub struct FlavorId;
    /// Identifies a server group.
    pub struct GroupId;
    /// Identifies a key pair. Clients use its name instead.
    pub struct KeypairId;
    /// Identifies a hypervisor.
    pub struct HostId;
    /// Identifies one role on one host.
    pub struct ServiceId;
    /// Identifies a host aggregate.
    pub struct AggregateId;
    /// Identifies an attachment of the volume service.
    pub struct AttachmentId;
    /// Identifies a migration, resize or evacuation.
    pub struct MigrationId;
}

/// Text values by key.
pub type Metadata = BTreeMap<String, String>;

pub const MIB: u64 = 1 << 20;
pub const GIB: u64 = 1 << 30;

/// The bytes in `count` units. Sizes are validated to be between 0 and 2^31.
pub fn bytes(count: i64, unit: u64) -> u64 {
    count.unsigned_abs().saturating_mul(unit)
}

/// The GiB that hold `bytes`.
pub fn gibibytes(bytes: u64) -> i64 {
    i64::try_from(bytes.div_ceil(GIB)).unwrap_or(i64::MAX)
}
