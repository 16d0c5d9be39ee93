//! The filters and sort keys of each list. From 3.31, callers who are not administrators are limited to those that
//! `/v3/resource_filters` names.

use super::listing::Test::{Flag, Holds, Host, Integer, Matches, Pairs, Time, Upper};
use super::listing::{Field, Listing};

const fn text(name: &'static str) -> Field {
    Field::text(name)
}

/// An attribute that is always null here.
const fn unset(name: &'static str) -> Field {
    Field::new(name, Matches("? = '' AND 1 = 0"))
}

const EVERY: &[Field] = &[text("id"), Field::new("created_at", Time)];
const OWNED: &[Field] = &[text("project_id")];
const NAMED: &[Field] = &[text("name"), text("display_name").column("name")];
/// Of what users create and describe.
const DESCRIBED: &[Field] = &[
    text("description"),
    text("display_description").column("description"),
    text("status"),
    text("user_id"),
];
/// Of volumes, snapshots and backups.
const STORED: &[Field] = &[
    Field::new("size", Integer),
    Field::new("updated_at", Time),
    Field::new("metadata", Pairs),
    Field::new("host", Host),
    Field::new("encrypted", Holds("sealed_key IS NOT NULL")),
];

const OF_VOLUMES: &[Field] = &[
    text("availability_zone"),
    text("migration_status"),
    text("snapshot_id"),
    text("source_volid"),
    text("group_id"),
    text("consistencygroup_id").column("group_id"),
    text("volume_type_id"),
    Field::new(
        "volume_type",
        Matches("volume_type_id IN (SELECT id FROM volume_types WHERE ? IN (id, name))"),
    ),
    Field::new("bootable", Flag),
    Field::new("multiattach", Flag),
    Field::new("glance_metadata", Pairs).column("image_metadata"),
    Field::new("consumes_quota", Holds("1 = 1")),
    Field::new(
        "attach_status",
        Matches(
            "? = CASE WHEN id IN (SELECT volume_id FROM volume_attachments WHERE status = 'attached')
            THEN 'attached' ELSE 'detached' END",
        ),
    ),
    unset("cluster_name"),
    unset("provider_id"),
    unset("replication_status"),
];
pub const VOLUMES: Listing =
    Listing { fields: &[EVERY, OWNED, NAMED, DESCRIBED, STORED, OF_VOLUMES], refuses_unknown: true };

const OF_SNAPSHOTS: &[Field] = &[
    text("volume_id"),
    text("group_snapshot_id"),
    text("cgsnapshot_id").column("group_snapshot_id"),
    Field::new("volume_size", Integer).column("size"),
    Field::new("consumes_quota", Holds("1 = 1")),
    Field::new(
        "availability_zone",
        Matches("? = (SELECT v.availability_zone FROM volumes v WHERE v.id = volume_id)"),
    ),
    Field::new(
        "volume_type_id",
        Matches("? = (SELECT v.volume_type_id FROM volumes v WHERE v.id = volume_id)"),
    ),
];
pub const SNAPSHOTS: Listing =
    Listing { fields: &[EVERY, OWNED, NAMED, DESCRIBED, STORED, OF_SNAPSHOTS], refuses_unknown: true };

const OF_BACKUPS: &[Field] = &[
    text("volume_id"),
    text("snapshot_id"),
    text("container"),
    text("availability_zone"),
    Field::new("is_incremental", Flag).column("incremental"),
    Field::new("data_timestamp", Time),
];
pub const BACKUPS: Listing =
    Listing { fields: &[EVERY, OWNED, NAMED, DESCRIBED, STORED, OF_BACKUPS], refuses_unknown: true };

const OF_ATTACHMENTS: &[Field] = &[
    text("volume_id"),
    text("status"),
    text("attach_status").column("status"),
    text("instance_id"),
    text("instance_uuid").column("instance_id"),
    text("attach_mode").column("mode"),
    text("mountpoint"),
    Field::new("attached_host", Host).column("host"),
    Field::new("attach_time", Time).column("attached_at"),
];
pub const ATTACHMENTS: Listing = Listing { fields: &[EVERY, OWNED, OF_ATTACHMENTS], refuses_unknown: true };

const OF_MESSAGES: &[Field] = &[
    text("resource_uuid").column("resource_id"),
    // Horizon asks for `volume`, and the stored value is `VOLUME`.
    Field::new("resource_type", Upper),
    text("event_id"),
    text("request_id"),
    Field::new("message_level", Matches("UPPER(?) = 'ERROR'")),
    Field::new("guaranteed_until", Time).column("expires_at"),
    Field::new("expires_at", Time),
];
pub const MESSAGES: Listing = Listing { fields: &[EVERY, OWNED, OF_MESSAGES], refuses_unknown: true };

const OF_GROUPS: &[Field] = &[
    text("availability_zone"),
    text("group_type_id"),
    text("group_type").column("group_type_id"),
    text("group_snapshot_id"),
    text("source_group_id"),
    Field::new("host", Host),
];
pub const GROUPS: Listing =
    Listing { fields: &[EVERY, OWNED, NAMED, DESCRIBED, OF_GROUPS], refuses_unknown: true };

const OF_GROUP_SNAPSHOTS: &[Field] =
    &[text("group_id"), text("consistencygroup_id").column("group_id"), text("group_type_id")];
pub const GROUP_SNAPSHOTS: Listing =
    Listing { fields: &[EVERY, OWNED, NAMED, DESCRIBED, OF_GROUP_SNAPSHOTS], refuses_unknown: true };

const OF_TRANSFERS: &[Field] =
    &[text("volume_id"), text("source_project_id").column("project_id"), Field::new("no_snapshots", Flag)];
/// Horizon sends the filters of its volume table to this list too.
pub const TRANSFERS: Listing =
    Listing { fields: &[EVERY, OWNED, NAMED, OF_TRANSFERS], refuses_unknown: false };

/// The handlers apply `is_public`, which has the third value `None`.
const OF_TYPES: &[Field] = &[text("description")];
const EXTRA_SPECS: &[Field] = &[Field::new("extra_specs", Pairs)];
pub const VOLUME_TYPES: Listing =
    Listing { fields: &[EVERY, NAMED, OF_TYPES, EXTRA_SPECS], refuses_unknown: false };
pub const GROUP_TYPES: Listing = Listing { fields: &[EVERY, NAMED, OF_TYPES], refuses_unknown: false };

const OF_QOS_SPECS: &[Field] = &[text("consumer")];
pub const QOS_SPECS: Listing = Listing { fields: &[EVERY, NAMED, OF_QOS_SPECS], refuses_unknown: false };
