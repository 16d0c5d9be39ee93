//! An image of another region, and what of it goes along with its bytes.

use kodiak_service::body::Attributes;
use kodiak_service::clock::Timestamp;
use kodiak_service::{Error, Result};
use serde::{Deserialize, Serialize};

use super::{Image, set};
use crate::digests::Algorithm;

/// What names of properties begin with that go along: servers need them to start from the image. The same as Glance's.
const ALONG: [&str; 5] = ["hw_", "trait:", "os_distro", "os_secure_boot", "os_type"];

/// An image of another region, as its service shows it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Source {
    status: String,
    disk_format: Option<String>,
    container_format: Option<String>,
    checksum: Option<String>,
    os_hash_algo: Option<String>,
    os_hash_value: Option<String>,
    /// Everything else, and then only the properties that go along.
    #[serde(flatten)]
    properties: Attributes,
}

impl Source {
    /// Leaves out what does not go along, and refuses what an image here cannot be.
    pub fn check(mut self, may_have: impl Fn(&str) -> bool) -> Result<Source> {
        if self.status != "active" {
            let message = format!("The image in the remote region is {}, not active.", self.status);
            return Err(Error::invalid(message));
        }
        let goes_along = |name: &str| ALONG.iter().any(|begin| name.starts_with(begin)) && may_have(name);
        self.properties.retain(|name, _| goes_along(name));
        let mut like = Image::new(None, Timestamp::now());
        set(&mut like, "disk_format", self.disk_format.clone().into())?;
        set(&mut like, "container_format", self.container_format.clone().into())?;
        for (name, value) in &self.properties {
            set(&mut like, name, value.clone())?;
        }
        like.check_formats()?;
        Ok(self)
    }

    /// Gives an image the properties that go along, in the places of its own.
    pub fn equip(&self, image: &mut Image) {
        image.properties.extend(self.properties.clone());
    }

    /// Says of an image what this one's bytes are.
    pub fn describe(&self, image: &mut Image) {
        image.disk_format.clone_from(&self.disk_format);
        image.container_format.clone_from(&self.container_format);
        image.checksum.clone_from(&self.checksum);
        if self.os_hash_algo.as_deref().and_then(Algorithm::called).is_some() {
            image.os_hash_algo.clone_from(&self.os_hash_algo);
            image.os_hash_value.clone_from(&self.os_hash_value);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_a_server_needs_goes_along() {
        let shown = json!({
            "id": "i", "name": "n", "owner": "o", "status": "active", "size": 5, "tags": ["t"], "os_hidden": false,
            "disk_format": "qcow2", "container_format": "bare", "checksum": "c", "os_hash_algo": "sha512",
            "os_hash_value": "h", "hw_disk_bus": "virtio", "hw_secret": "s", "os_distro": "debian", "billing": "b",
        });
        let source: Source = serde_json::from_value(shown.clone()).unwrap();
        let source = source.check(|name| name != "hw_secret").unwrap();
        // As a job keeps it.
        let source: Source = serde_json::from_value(serde_json::to_value(source).unwrap()).unwrap();
        let mut image = Image::new(None, Timestamp::now());
        image.properties.extend([("own".into(), "o".into()), ("os_distro".into(), "other".into())]);
        source.describe(&mut image);
        source.equip(&mut image);
        let properties = json!({ "own": "o", "hw_disk_bus": "virtio", "os_distro": "debian" });
        assert_eq!(json!(image.properties), properties);
        assert_eq!((image.disk_format.as_deref(), image.name), (Some("qcow2"), None));
        assert_eq!((image.checksum.as_deref(), image.os_hash_value.as_deref()), (Some("c"), Some("h")));
        for (name, value) in [("status", "queued"), ("disk_format", "unknown")] {
            let mut wrong = shown.clone();
            wrong[name] = value.into();
            assert!(serde_json::from_value::<Source>(wrong).unwrap().check(|_| true).is_err(), "{name}");
        }
    }
}
