//! Which of a volume's image metadata becomes properties of an image that is made from the volume.

use kodiak_service::body::Attributes;

/// Attributes of an image, and the keys in which a volume records them. The new image has its own.
const ATTRIBUTES: [&str; 28] = [
    "checksum",
    "container_format",
    "created_at",
    "deleted",
    "deleted_at",
    "direct_url",
    "disk_format",
    "file",
    "id",
    "image_id",
    "image_name",
    "location",
    "locations",
    "min_disk",
    "min_ram",
    "name",
    "os_hidden",
    "owner",
    "protected",
    "schema",
    "self",
    "size",
    "status",
    "stores",
    "tags",
    "updated_at",
    "virtual_size",
    "visibility",
];
/// With these, the new image would stand for the old image's snapshots instead of its own data.
const DEVICE_MAPPINGS: [&str; 3] = ["bdm_v2", "block_device_mapping", "mappings"];
/// With these, the new image would count as a backup of a server, and its rotation would delete it.
const SERVER_BACKUP: [&str; 3] = ["backup_type", "image_type", "instance_uuid"];
/// Prefixes of properties that are reserved, or true only of the old image's data.
const PREFIXES: [&str; 6] = [
    "cinder_encryption_key_",
    "img_signature",
    "os_glance",
    "os_hash_",
    // openstacksdk skips an upload if the hashes here match its file.
    "owner_specified.openstack.",
    "signature_verified",
];

/// The properties that an image inherits from a volume with this image metadata.
pub fn inherited_properties(image_metadata: &Attributes) -> Attributes {
    let mut properties = image_metadata.clone();
    properties.retain(|name, value| {
        let name = name.as_str();
        let is_excluded = ATTRIBUTES.contains(&name)
            || DEVICE_MAPPINGS.contains(&name)
            || SERVER_BACKUP.contains(&name)
            || PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        value.is_string() && !is_excluded
    });
    properties
}

/// The `min_ram` of that image, in MiB.
pub fn inherited_min_ram(image_metadata: &Attributes) -> i32 {
    let parsed = image_metadata.get("min_ram").and_then(|value| value.as_str()?.parse().ok());
    parsed.unwrap_or(0).max(0)
}
