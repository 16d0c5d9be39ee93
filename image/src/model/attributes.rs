//! Attributes that clients set: what each may be.

use kodiak_service::{Error, Result};
use serde_json::Value;

use super::{Image, Status, Visibility};

/// Formats of disks.
pub const DISK_FORMATS: [&str; 11] =
    ["ami", "ari", "aki", "vhd", "vhdx", "vmdk", "raw", "qcow2", "vdi", "iso", "ploop"];
/// Formats of what disks are packed in.
pub const CONTAINER_FORMATS: [&str; 8] = ["ami", "ari", "aki", "bare", "ovf", "ova", "docker", "compressed"];
/// Characters of names and tags.
pub const LONGEST_NAME: usize = 255;
/// Tags of an image, and properties.
const MOST: usize = 128;
/// Clients see them and do not set them.
const READ_ONLY: [&str; 14] = [
    "created_at",
    "updated_at",
    "status",
    "checksum",
    "size",
    "virtual_size",
    "direct_url",
    "self",
    "file",
    "schema",
    "id",
    "os_hash_algo",
    "os_hash_value",
    "stores",
];
const RESERVED: [&str; 3] = ["location", "deleted", "deleted_at"];
/// Properties that begin so are the service's own.
pub const OWN: &str = "os_glance";

/// Refuses names that clients may not set.
pub fn is_reserved(name: &str) -> Result<()> {
    if READ_ONLY.contains(&name) {
        return Err(Error::Refused(format!("Attribute '{name}' is read-only.")));
    }
    if RESERVED.contains(&name) || name.starts_with(OWN) {
        return Err(Error::Refused(format!("Attribute '{name}' is reserved.")));
    }
    Ok(())
}

/// Sets an attribute, or a property if it is none.
pub fn set(image: &mut Image, name: &str, value: Value) -> Result<()> {
    is_reserved(name)?;
    match name {
        "name" => image.name = text(name, value, LONGEST_NAME)?,
        "owner" => image.owner = text(name, value, LONGEST_NAME)?,
        "visibility" => {
            let known = value.as_str().and_then(Visibility::called);
            image.visibility =
                known.ok_or_else(|| wrong(name, "must be public, community, shared or private"))?;
        }
        "protected" => image.protected = flag(name, &value)?,
        "os_hidden" => image.os_hidden = flag(name, &value)?,
        "min_disk" => image.min_disk = number(name, &value)?,
        "min_ram" => image.min_ram = number(name, &value)?,
        "disk_format" => {
            let format = one_of(name, value, &DISK_FORMATS)?;
            replace_format(image.status, name, &mut image.disk_format, format)?;
        }
        "container_format" => {
            let format = one_of(name, value, &CONTAINER_FORMATS)?;
            replace_format(image.status, name, &mut image.container_format, format)?;
        }
        "tags" => image.tags = tags(value)?,
        "locations" => {
            return Err(Error::Refused("Locations can only be added after the image is created.".into()));
        }
        _ => {
            let Value::String(_) = value else { return Err(wrong(name, "must be a string")) };
            if name.is_empty() || name.chars().count() > LONGEST_NAME {
                return Err(wrong(name, "property names must have 1 to 255 characters"));
            }
            image.properties.insert(name.to_owned(), value);
        }
    }
    if image.tags.len() > MOST || image.properties.len() > MOST {
        return Err(too_many());
    }
    Ok(())
}

fn too_many() -> Error {
    let message =
        format!("The limit has been exceeded on the number of allowed image tags or properties, {MOST}.");
    Error::OverQuota { status: http::StatusCode::PAYLOAD_TOO_LARGE, message }
}

fn wrong(name: &str, why: &str) -> Error {
    Error::invalid(format!("Provided object does not match schema 'image': '{name}': {why}."))
}

fn text(name: &str, value: Value, longest: usize) -> Result<Option<String>> {
    match value {
        Value::Null => Ok(None),
        Value::String(text) if text.chars().count() <= longest => Ok(Some(text)),
        _ => Err(wrong(name, &format!("must be a string of at most {longest} characters"))),
    }
}

fn flag(name: &str, value: &Value) -> Result<bool> {
    value.as_bool().ok_or_else(|| wrong(name, "must be true or false"))
}

fn number(name: &str, value: &Value) -> Result<i64> {
    let known = value.as_i64().filter(|number| (0..=i64::from(i32::MAX)).contains(number));
    known.ok_or_else(|| wrong(name, "must be an integer from 0 to 2147483647"))
}

fn one_of(name: &str, value: Value, known: &[&str]) -> Result<Option<String>> {
    match value {
        Value::Null => Ok(None),
        Value::String(format) if known.contains(&format.as_str()) => Ok(Some(format)),
        _ => Err(wrong(name, &format!("must be one of {}", known.join(", ")))),
    }
}

/// What the bytes were checked against stays.
fn replace_format(status: Status, name: &str, own: &mut Option<String>, new: Option<String>) -> Result<()> {
    if *own != new && status != Status::Queued {
        return Err(Error::Refused(format!("Attribute {name} can be only replaced for a queued image.")));
    }
    *own = new;
    Ok(())
}

fn tags(value: Value) -> Result<Vec<String>> {
    let Value::Array(values) = value else { return Err(wrong("tags", "must be a list of strings")) };
    let mut tags = Vec::new();
    for value in values {
        let tag =
            text("tags", value, LONGEST_NAME)?.ok_or_else(|| wrong("tags", "must be a list of strings"))?;
        if !tags.contains(&tag) {
            tags.push(tag);
        }
    }
    Ok(tags)
}

#[cfg(test)]
mod tests {
    use kodiak_service::clock::Timestamp;
    use serde_json::json;

    use super::*;

    #[test]
    fn each_attribute_takes_what_it_is_for() {
        let mut image = Image::new(None, Timestamp(0));
        for (name, value, status) in [
            ("name", json!("a"), 200),
            ("name", json!(null), 200),
            ("name", json!("x".repeat(256)), 400),
            ("min_ram", json!(-1), 400),
            ("min_ram", json!("1"), 400),
            ("min_disk", json!(1), 200),
            ("visibility", json!("secret"), 400),
            ("disk_format", json!("qcow2"), 200),
            ("disk_format", json!("wrong"), 400),
            ("tags", json!(["a", "b", "a"]), 200),
            ("tags", json!([1]), 400),
            ("os_distro", json!("debian"), 200),
            ("os_distro", json!(null), 400),
            ("os_distro", json!({}), 400),
            ("status", json!("active"), 403),
            ("os_glance_x", json!("a"), 403),
            ("deleted", json!("a"), 403),
        ] {
            let set = set(&mut image, name, value.clone());
            assert_eq!(set.map_or_else(|error| error.status().as_u16(), |()| 200), status, "{name}: {value}");
        }
        assert_eq!(image.tags, ["a", "b"]);
        image.status = Status::Active;
        assert!(set(&mut image, "disk_format", json!("qcow2")).is_ok());
        assert!(matches!(set(&mut image, "disk_format", json!("raw")), Err(Error::Refused(_))));
    }
}
