//! The image service, asked over its public API.

use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt, TryStream};
use http::{Method, StatusCode};
use kodiak_auth::Secret;
use kodiak_service::body::Attributes;
use kodiak_service::peer::{Peer, PeerRequest, found, segment};
use kodiak_service::{Error, Result};
use reqwest::Body;
use serde::Deserialize;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::drivers::luks::HEADER;
use crate::model::GIB;

/// Bytes of an image may be on their way for so long.
const LONGEST: Duration = Duration::from_secs(24 * 3600);
/// What Glance says of every image, and what volumes do not keep.
const OWN: [&str; 15] = [
    "created_at",
    "direct_url",
    "file",
    "locations",
    "os_hash_algo",
    "os_hash_value",
    "os_hidden",
    "owner",
    "protected",
    "schema",
    "self",
    "stores",
    "tags",
    "updated_at",
    "visibility",
];

/// The property of an image of an encrypted volume that has its key, sealed: by Cinder's name, as tools know it.
pub const KEY: &str = "cinder_encryption_key_id";
/// … and the one that says what becomes of the key.
pub const KEY_POLICY: &str = "cinder_encryption_key_deletion_policy";

type FindManifest = Box<dyn Fn(String) -> BoxFuture<'static, Result<Option<String>>> + Send + Sync>;

/// A Glance.
pub struct Glance(Peer, Option<FindManifest>);

impl From<Peer> for Glance {
    fn from(peer: Peer) -> Glance {
        Glance(peer, None)
    }
}

/// What a volume has to know of an image.
#[derive(Clone, Debug)]
pub struct Image {
    /// The id.
    pub id: String,
    /// How its bytes are a disk, as `qcow2`.
    pub format: String,
    /// Bytes.
    pub bytes: u64,
    /// Of a volume that it fits in, GiB.
    pub least: i64,
    /// What the volume remembers of it.
    pub about: Attributes,
    /// What its bytes are encrypted with, sealed.
    pub key: Option<String>,
}

impl Image {
    /// The name or id of the type that the image requests for its volumes.
    pub(crate) fn volume_type(&self) -> Option<&str> {
        self.about.get("cinder_img_volume_type")?.as_str().filter(|name| !name.is_empty())
    }

    /// The snapshot that is meant by an image without bytes: Nova makes such ones of servers that start from volumes.
    pub fn snapshot(&self) -> Option<String> {
        let disks = self.about.get("block_device_mapping")?.as_str()?;
        let disks: Vec<Value> = serde_json::from_str(disks).ok()?;
        let first = disks.iter().find(|disk| disk["boot_index"] == 0 && disk["source_type"] == "snapshot")?;
        first["snapshot_id"].as_str().map(ToOwned::to_owned)
    }
}

#[derive(Deserialize)]
struct Shown {
    id: String,
    name: Option<String>,
    status: String,
    size: Option<u64>,
    virtual_size: Option<u64>,
    min_disk: i64,
    min_ram: i64,
    disk_format: Option<String>,
    container_format: Option<String>,
    checksum: Option<String>,
    #[serde(flatten)]
    other: Attributes,
}

#[derive(Deserialize)]
struct Made {
    id: String,
}

#[derive(Deserialize)]
struct Listed {
    images: Vec<Shown>,
}

impl Glance {
    /// That at a URL without `/v2`, which knows our token.
    pub fn new(url: &str, own: Secret) -> Result<Glance> {
        Peer::at("image", url, own).map(Glance::from)
    }

    /// Lets volumes share the data of images. `find` returns the chunk manifest of an active image, if it has one.
    pub fn find_manifests_with(
        &mut self,
        find: impl Fn(String) -> BoxFuture<'static, Result<Option<String>>> + Send + Sync + 'static,
    ) {
        self.1 = Some(Box::new(find));
    }

    pub(crate) async fn manifest(&self, image: &str) -> Result<Option<String>> {
        match &self.1 {
            Some(find) => find(image.to_owned()).await,
            None => Ok(None),
        }
    }

    fn request(&self, method: Method, id: &str, rest: &str) -> PeerRequest<'_> {
        self.0.request(method, format!("/v2/images/{}{rest}", segment(id)))
    }

    /// An image that can be written to a volume, as whoever has the token sees it.
    pub async fn find(&self, token: &str, id: &str) -> Result<Image> {
        self.show(token, id).await?.ok_or_else(unknown)?.image()
    }

    /// Like [`Glance::find`], and then among the images that the user's list has with this name.
    pub(crate) async fn find_by_id_or_name(&self, token: &str, reference: &str) -> Result<Image> {
        if let Some(shown) = self.show(token, reference).await? {
            return shown.image();
        }
        // Without an operator, the part of a name before a colon is read as one.
        let filter = format!("eq:{reference}");
        let request = self.0.request(Method::GET, "/v2/images").query("name", &filter).query("limit", "2");
        let mut images = request.as_user(token).receive::<Listed>().await?.images;
        images.retain(|image| image.name.as_deref() == Some(reference));
        if images.len() > 1 {
            let text = format!("Multiple images are named '{reference}'. Use the id of one.");
            return Err(Error::Conflict(text));
        }
        images.pop().ok_or_else(unknown)?.image()
    }

    async fn show(&self, token: &str, id: &str) -> Result<Option<Shown>> {
        // Older clients send the image's URL.
        let Some(id) = id.rsplit('/').next().and_then(|id| Uuid::try_parse(id).ok()) else { return Ok(None) };
        match self.request(Method::GET, &id.to_string(), "").as_user(token).receive().await {
            Err(error) if matches!(error.status(), StatusCode::NOT_FOUND | StatusCode::FORBIDDEN) => Ok(None),
            shown => shown.map(Some),
        }
    }

    /// The bytes of an image.
    pub async fn read(
        &self,
        id: &str,
    ) -> Result<impl Stream<Item = Result<bytes::Bytes>> + Send + Unpin + use<>> {
        let answer = self.request(Method::GET, id, "/file").download(LONGEST).await.map_err(translated)?;
        Ok(answer.bytes_stream().map(|piece| piece.map_err(|error| silent(&error))))
    }

    /// Creates an empty image as the user, and returns its id.
    pub async fn create(&self, token: &str, about: &Value) -> Result<String> {
        self.create_with_properties(token, about, &Attributes::new()).await
    }

    /// Like [`Glance::create`]. Properties that the user may not set are left out.
    pub(crate) async fn create_with_properties(
        &self,
        token: &str,
        attributes: &Value,
        properties: &Attributes,
    ) -> Result<String> {
        let mut all = properties.clone();
        all.extend(attributes.as_object().cloned().unwrap_or_default());
        match self.post(token, all.into()).await {
            // The response does not say in a standard way which property is protected.
            Err(Error::Refused(_)) if !properties.is_empty() => {}
            created => return created,
        }
        let id = self.post(token, attributes.clone()).await?;
        for (name, value) in properties {
            match self.patch(&id, "add", name, value).as_user(token).send().await {
                Ok(()) => {}
                Err(Error::Refused(_)) => {
                    tracing::info!(image = id, name, "left out a protected image property")
                }
                Err(error) => {
                    self.delete(&id).await?;
                    return Err(translated(error));
                }
            }
        }
        Ok(id)
    }

    async fn post(&self, token: &str, image: Value) -> Result<String> {
        let request = self.0.request(Method::POST, "/v2/images").as_user(token).json(image);
        match request.receive::<Made>().await {
            // The message names the limit: the number of images, or of properties.
            Err(Error::Named { status: status @ StatusCode::PAYLOAD_TOO_LARGE, message, .. }) => {
                Err(Error::OverQuota { status, message })
            }
            created => Ok(created.map_err(translated)?.id),
        }
    }

    fn patch(&self, id: &str, operation: &str, name: &str, value: &Value) -> PeerRequest<'_> {
        let path = format!("/{}", name.replace('~', "~0").replace('/', "~1"));
        let request = self.request(Method::PATCH, id, "");
        let request = request.header("content-type", "application/openstack-images-v2.1-json-patch");
        request.json(json!([{ "op": operation, "path": path, "value": value }]))
    }

    /// Gives an image its bytes, unless it has them.
    pub async fn fill<S>(&self, id: &str, bytes: S) -> Result<()>
    where
        S: TryStream + Send + 'static,
        S::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
        bytes::Bytes: From<S::Ok>,
    {
        let shown = self.request(Method::GET, id, "").receive::<Shown>().await;
        if shown.and_then(Shown::image).is_ok() {
            return Ok(());
        }
        let request =
            self.request(Method::PUT, id, "/file").header("content-type", "application/octet-stream");
        // A guest may have written an archive straight to the volume.
        let request = request.header("x-kodiak-unpack", "false");
        request.upload(Body::wrap_stream(bytes), LONGEST).await.map_err(translated)
    }

    /// Deletes the image of a failed upload, if it exists, even if it was requested as `protected`.
    pub async fn delete(&self, id: &str) -> Result<()> {
        let mut deleted = self.request(Method::DELETE, id, "").send().await;
        if matches!(deleted, Err(Error::Refused(_))) {
            found(self.patch(id, "replace", "protected", &false.into()).send().await).map_err(translated)?;
            deleted = self.request(Method::DELETE, id, "").send().await;
        }
        found(deleted).map(drop).map_err(translated)
    }
}

impl Shown {
    fn image(self) -> Result<Image> {
        let (Some(bytes), "active") = (self.size, self.status.as_str()) else {
            return Err(Error::invalid(format!("Invalid image: Image {} is not active.", self.id)));
        };
        let format = self.disk_format.unwrap_or_else(|| "raw".into());
        let mut about = self.other;
        about.remove(KEY_POLICY);
        let key = about.remove(KEY).and_then(|key| key.as_str().map(ToOwned::to_owned));
        let disk = self.virtual_size.unwrap_or(bytes).saturating_sub(if key.is_some() { HEADER } else { 0 });
        let holds = i64::try_from(disk.div_ceil(GIB)).unwrap_or(i64::MAX);
        about.retain(|name, _| !OWN.contains(&name.as_str()));
        let texts = [
            ("image_id", Some(self.id.clone())),
            ("image_name", self.name),
            ("checksum", self.checksum),
            ("container_format", self.container_format),
            ("disk_format", Some(format.clone())),
            ("min_disk", Some(self.min_disk.to_string())),
            ("min_ram", Some(self.min_ram.to_string())),
            ("size", Some(bytes.to_string())),
        ];
        about.extend(texts.into_iter().filter_map(|(name, text)| Some((name.to_owned(), text?.into()))));
        Ok(Image { id: self.id, format, bytes, least: holds.max(self.min_disk).max(1), about, key })
    }
}

fn unknown() -> Error {
    Error::invalid("Invalid image identifier or unable to access requested image.")
}

fn silent(error: &reqwest::Error) -> Error {
    tracing::warn!(%error, "request to the image service failed");
    Error::Unavailable("The image service is unavailable.".into())
}

/// Maps the image service's refusal to the error that the volume API reports.
fn translated(error: Error) -> Error {
    match error {
        // Another upload is in progress, or was a moment ago.
        Error::Conflict(message) => Error::Unavailable(message),
        Error::Named { status: StatusCode::PAYLOAD_TOO_LARGE, .. } => Error::TooLarge,
        Error::Named { status: StatusCode::INSUFFICIENT_STORAGE, .. } => Error::Full("for images"),
        Error::Named { message, .. } => Error::Invalid(message),
        error => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_remembers_what_matters_of_an_image() {
        let shown = json!({
            "id": "i", "name": "n", "status": "active", "size": 5, "virtual_size": GIB + 1, "min_disk": 1, "min_ram": 0,
            "disk_format": "qcow2", "container_format": "bare", "checksum": "c", "owner": "o", "tags": [], "os_distro": "d",
        });
        let image = serde_json::from_value::<Shown>(shown.clone()).unwrap().image().unwrap();
        assert_eq!((image.least, image.format.as_str()), (2, "qcow2"));
        let about = json!({
            "image_id": "i", "image_name": "n", "checksum": "c", "container_format": "bare", "disk_format": "qcow2",
            "min_disk": "1", "min_ram": "0", "size": "5", "os_distro": "d",
        });
        assert_eq!(Value::from(image.about), about);
        let mut sealed = shown.clone();
        (sealed["virtual_size"], sealed[KEY]) = ((GIB + HEADER).into(), "k".into());
        let sealed = serde_json::from_value::<Shown>(sealed).unwrap().image().unwrap();
        assert_eq!((sealed.least, sealed.key.as_deref(), sealed.about.get(KEY)), (1, Some("k"), None));
        let mut server = shown.clone();
        let disks = r#"[{"boot_index": 0, "source_type": "snapshot", "snapshot_id": "s"}]"#;
        (server["size"], server["block_device_mapping"]) = (0.into(), disks.into());
        let server = serde_json::from_value::<Shown>(server).unwrap().image().unwrap();
        assert_eq!((server.snapshot().as_deref(), sealed.snapshot()), (Some("s"), None));
        let mut queued = shown;
        queued["status"] = "queued".into();
        assert!(serde_json::from_value::<Shown>(queued).unwrap().image().is_err());
    }
}
