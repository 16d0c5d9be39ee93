//! The image service.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use http::{Method, StatusCode};
use kodiak_service::body::Attributes;
use kodiak_service::peer::{Peer, PeerRequest, found, segment};
use kodiak_service::{Error, Result};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};

use super::{Acting, unwrap};
use crate::hypervisor::SnapshotUpload;
use crate::model::Metadata;
use crate::model::guest::{ImageId, ServerId};
use crate::model::server::Server;

/// How long the data of an image may take to arrive.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// Text attributes that Glance sets itself.
const BUILT_IN: [&str; 8] =
    ["checksum", "direct_url", "file", "os_hash_algo", "schema", "self", "stores", "visibility"];

#[derive(Clone)]
pub struct Images(pub(super) Peer);

#[derive(Clone, Debug, Deserialize)]
pub struct Image {
    pub id: ImageId,
    pub name: Option<String>,
    pub status: String,
    pub size: Option<u64>,
    pub virtual_size: Option<u64>,
    pub min_disk: i64,
    pub min_ram: i64,
    pub disk_format: Option<String>,
    pub container_format: Option<String>,
    pub owner: Option<String>,
    pub os_hash_value: Option<String>,
    #[serde(default)]
    pub protected: bool,
    pub created_at: String,
    pub updated_at: String,
    #[serde(flatten)]
    other: Attributes,
}

/// Ends the key of data that is converted to raw. An older conductor refuses such a key.
pub const CONVERTED: &str = "_raw";

impl Image {
    /// QEMU can neither migrate nor suspend a guest that has one of these formats open.
    pub fn needs_conversion(&self) -> bool {
        matches!(self.disk_format.as_deref(), Some("vdi" | "vhd" | "vhdx" | "vmdk"))
    }

    /// Names this data of this owner. Any project can create an image with the id of a deleted one.
    pub fn data_key(&self) -> ImageId {
        let identity = serde_json::json!([self.owner, self.created_at, self.os_hash_value]).to_string();
        let suffix = if self.needs_conversion() { CONVERTED } else { "" };
        format!("{}_{}{suffix}", self.id, &blake3::hash(identity.as_bytes()).to_hex()[..32]).into()
    }

    /// The properties that users have set.
    pub fn properties(&self) -> Metadata {
        let is_own = |name: &str| BUILT_IN.contains(&name) || name.starts_with("os_glance");
        let properties = self.other.iter().filter(|(name, _)| !is_own(name));
        properties.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.into()))).collect()
    }
}

/// A private image without data.
#[derive(Serialize)]
pub struct ImageRecord {
    pub id: ImageId,
    pub name: String,
    pub disk_format: &'static str,
    pub container_format: &'static str,
    pub visibility: &'static str,
    pub min_disk: i64,
    pub min_ram: i64,
    #[serde(flatten)]
    pub properties: Metadata,
}

impl Images {
    fn image(&self, method: Method, id: &str, rest: &str) -> PeerRequest<'_> {
        self.0.request(method, format!("/v2/images/{}{rest}", segment(id)))
    }

    pub async fn get(&self, acting: Acting<'_>, id: &str) -> Result<Option<Image>> {
        found(acting.sign(self.image(Method::GET, id, "")).receive().await)
    }

    /// Whether the image service itself says that it has no such image. A proxy's 404 is an error.
    pub async fn is_deleted(&self, id: &str) -> Result<bool> {
        match self.image(Method::GET, id, "").send().await {
            Ok(()) => Ok(false),
            Err(error) if error.status() == StatusCode::NOT_FOUND && error.to_string().contains(id) => {
                Ok(true)
            }
            Err(error) => Err(error),
        }
    }

    /// The project's images that name the server as their origin, the newest first.
    pub async fn of_server(&self, acting: Acting<'_>, server: &Server) -> Result<Vec<Image>> {
        let mut images: Vec<Image> = Vec::new();
        loop {
            let mut query = vec![
                ("instance_uuid".to_owned(), server.id.to_string()),
                ("owner".to_owned(), server.project_id.clone()),
                ("sort".to_owned(), "created_at:desc".to_owned()),
            ];
            query.extend(images.last().map(|last| ("marker".to_owned(), last.id.to_string())));
            let page = self.list(acting, &query).await?;
            if page.is_empty() {
                return Ok(images);
            }
            images.extend(page);
        }
    }

    /// One page, by Glance's query parameters.
    pub async fn list(&self, acting: Acting<'_>, filters: &[(String, String)]) -> Result<Vec<Image>> {
        let encode = |text| utf8_percent_encode(text, NON_ALPHANUMERIC);
        let query: Vec<String> =
            filters.iter().map(|(name, value)| format!("{}={}", encode(name), encode(value))).collect();
        unwrap(acting.sign(self.0.request(Method::GET, format!("/v2/images?{}", query.join("&")))), "images")
            .await
    }

    /// Creates the image unless it exists.
    pub async fn create(&self, acting: Acting<'_>, record: ImageRecord) -> Result<()> {
        if self.get(acting, &record.id).await?.is_some() {
            return Ok(());
        }
        acting.sign(self.0.request(Method::POST, "/v2/images")).json(record).send().await
    }

    pub async fn set_properties(
        &self,
        acting: Acting<'_>,
        id: &str,
        properties: &[(&str, String)],
    ) -> Result<()> {
        let add = |(name, value): &(&str, String)| serde_json::json!({ "op": "add", "path": format!("/{name}"), "value": value });
        let request = acting.sign(self.image(Method::PATCH, id, ""));
        let request = request.header("content-type", "application/openstack-images-v2.1-json-patch");
        request.json(properties.iter().map(add).collect::<Vec<_>>()).send().await
    }

    pub async fn delete(&self, acting: Acting<'_>, id: &str) -> Result<()> {
        acting.sign(self.image(Method::DELETE, id, "")).send().await
    }

    /// The server's backups of one type, the newest first.
    pub async fn backups(
        &self,
        acting: Acting<'_>,
        server: &ServerId,
        backup_type: &str,
    ) -> Result<Vec<Image>> {
        let request =
            acting.sign(self.0.request(Method::GET, "/v2/images")).query("instance_uuid", &**server);
        let request = request.query("image_type", "backup").query("backup_type", backup_type);
        unwrap(request.query("sort", "created_at:desc").query("limit", "1000"), "images").await
    }

    /// The disk that the image holds. Glance itself lacks this route.
    pub async fn download_raw(&self, id: &ImageId) -> Result<reqwest::Response> {
        found(self.image(Method::GET, id, "/raw").download(TRANSFER_TIMEOUT).await)?.ok_or_else(|| {
            Error::invalid(format!("The image service cannot convert image {id}. Create a volume from it."))
        })
    }

    pub async fn download(&self, id: &ImageId) -> Result<reqwest::Response> {
        self.image(Method::GET, id, "/file").download(TRANSFER_TIMEOUT).await
    }
}

#[async_trait]
impl SnapshotUpload for Images {
    async fn upload(&self, image: &ImageId, data: BoxStream<'static, Result<Bytes>>) -> Result<()> {
        let deleted = || Error::Conflict(format!("Image {image} was deleted before its data was stored."));
        if self.get(Acting::Service, image).await?.ok_or_else(deleted)?.status == "active" {
            return Ok(());
        }
        let request =
            self.image(Method::PUT, image, "/file").header("content-type", "application/octet-stream");
        // A guest may have written an archive straight to its disk.
        let request = request.header("x-kodiak-unpack", "false");
        match request.upload(reqwest::Body::wrap_stream(data), TRANSFER_TIMEOUT).await {
            // The image service has not yet noticed the end of an interrupted attempt.
            Err(Error::Conflict(message)) => Err(Error::Unavailable(message)),
            result => result,
        }
    }
}
