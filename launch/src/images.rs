//! Images, the catalogue, and imports from the web.

use http::StatusCode;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::api::{Cloud, Error, IMAGE, Request, Result, choose, unless};

/// An entry of the image catalogue.
#[derive(Clone, Debug, Deserialize)]
pub struct Entry {
    /// The name for commands and for the imported image, such as `debian-13`.
    pub name: String,
    /// The name for people.
    pub title: String,
    /// The account that gets the ssh key.
    pub login_user: String,
    /// The image that the project can use already, or its latest import.
    #[serde(skip)]
    pub image: Option<Image>,
    url: String,
    checksum: String,
    disk_format: String,
    min_disk: u64,
    min_ram: u64,
    properties: Map<String, Value>,
}

impl Entry {
    /// Marks the imported image. Unlike a property, a tag does not pass to the snapshots of a server.
    fn tag(&self) -> String {
        format!("catalogue:{}", self.name)
    }
}

/// An image in the image service.
#[derive(Clone, Debug, Deserialize)]
pub struct Image {
    /// The id.
    pub id: String,
    name: Option<String>,
    status: String,
    owner: Option<String>,
    visibility: String,
    size: Option<u64>,
    virtual_size: Option<u64>,
    min_disk: Option<u64>,
    min_ram: Option<u64>,
    image_type: Option<String>,
    pub(crate) block_device_mapping: Option<String>,
    #[serde(default)]
    tags: Vec<String>,
    os_admin_user: Option<String>,
    os_distro: Option<String>,
    os_glance_failed_import: Option<String>,
    os_glance_import_bytes: Option<String>,
    os_glance_import_total: Option<String>,
}

/// The progress of an import, in bytes.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Download {
    /// Received so far.
    pub bytes: u64,
    /// The file's size, once the web server has reported it.
    pub total: Option<u64>,
}

impl Image {
    /// Whether servers can start from it.
    pub fn is_ready(&self) -> bool {
        self.status == "active"
    }

    /// Whether it is a backup of a server.
    pub fn is_backup(&self) -> bool {
        self.image_type.as_ref().is_some_and(|kind| kind.ends_with("backup"))
    }

    /// Whether it is a snapshot of a server, with that server's data and identity.
    pub fn is_snapshot(&self) -> bool {
        self.image_type.as_deref() == Some("snapshot")
    }

    /// Whether it stands for a root volume, instead of having the data itself.
    pub(crate) fn needs_volume(&self) -> bool {
        let text = self.block_device_mapping.as_deref().unwrap_or_default();
        let mappings: Vec<Value> = serde_json::from_str(text).unwrap_or_default();
        mappings.iter().any(|mapping| mapping["boot_index"] == 0)
    }

    /// Whether it has no data because an import failed.
    pub fn has_failed(&self) -> bool {
        self.status == "queued" && self.os_glance_failed_import.as_ref().is_some_and(|it| !it.is_empty())
    }

    /// The progress of a running import.
    pub fn download(&self) -> Option<Download> {
        let number = |text: &Option<String>| text.as_ref().and_then(|text| text.parse().ok());
        let (bytes, total) = (number(&self.os_glance_import_bytes), number(&self.os_glance_import_total));
        (self.status == "importing").then_some(Download { bytes: bytes.unwrap_or(0), total })
    }

    pub(crate) fn login_user(&self) -> Option<&str> {
        crate::ssh::image_user(self.os_admin_user.as_deref(), self.os_distro.as_deref())
    }

    fn identify(&self) -> [&str; 2] {
        [&self.id, self.name.as_deref().filter(|name| !name.is_empty()).unwrap_or(&self.id)]
    }
}

/// What a server starts from: an image, or a catalogue entry that is imported first.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Source {
    /// The image's id or the entry's name.
    pub id: String,
    /// The name for commands.
    pub name: String,
    /// The entry to import.
    pub entry: Option<Entry>,
    pub(crate) disk_gib: u64,
    pub(crate) ram_mib: u64,
    /// It is a volume or stands for some, so no flavor decides the size of the root disk.
    pub(crate) has_volumes: bool,
    pub(crate) login_user: Option<String>,
}

impl From<Image> for Source {
    fn from(image: Image) -> Source {
        let [id, name] = image.identify().map(str::to_owned);
        let size = image.virtual_size.or(image.size).unwrap_or(0).div_ceil(1 << 30);
        let (disk_gib, ram_mib) = (size.max(image.min_disk.unwrap_or(0)), image.min_ram.unwrap_or(0));
        let login_user = image.login_user().map(str::to_owned);
        Source { id, name, entry: None, disk_gib, ram_mib, has_volumes: image.needs_volume(), login_user }
    }
}

impl From<Entry> for Source {
    fn from(entry: Entry) -> Source {
        let (id, name) = (entry.name.clone(), entry.name.clone());
        let (disk_gib, ram_mib) = match entry.image.clone().filter(Image::is_ready).map(Source::from) {
            Some(image) => (image.disk_gib, image.ram_mib),
            None => (entry.min_disk, entry.min_ram),
        };
        let login_user = Some(entry.login_user.clone());
        Source { id, name, disk_gib, ram_mib, has_volumes: false, login_user, entry: Some(entry) }
    }
}

#[derive(Deserialize)]
struct Task {
    created_at: String,
    message: String,
}

impl Cloud {
    /// Any project can give its image any name or tag, and an administrator sees them all.
    pub fn trusts(&self, image: &Image) -> bool {
        image.visibility == "public" || image.owner.as_ref() == Some(&self.project)
    }

    /// The catalogue. It is empty if the operator has switched it off, or the image service has none.
    pub async fn catalogue(&self) -> Result<Vec<Entry>> {
        let listed = self.fetch(Request::get(IMAGE, &["info", "catalogue"]), "images").await;
        let entries: Vec<Entry> = unless(StatusCode::NOT_FOUND, listed)?.unwrap_or_default();
        futures_util::future::try_join_all(entries.into_iter().map(|entry| self.with_image(entry))).await
    }

    async fn with_image(&self, entry: Entry) -> Result<Entry> {
        let mut images: Vec<Image> = self.list(IMAGE, "images", &[("tag", &entry.tag())]).await?;
        images.retain(|it| {
            let is_started = it.download().is_some() || it.has_failed();
            self.trusts(it) && it.is_ready() || is_started && it.owner.as_ref() == Some(&self.project)
        });
        Ok(Entry { image: images.into_iter().min_by_key(|it| (!it.is_ready(), it.has_failed())), ..entry })
    }

    /// Finds an image by id or name, or a catalogue entry by name or distribution. Another project's image needs its id.
    pub async fn find_source(&self, wanted: &str) -> Result<Source> {
        let mut images: Vec<Image> = self.list(IMAGE, "images", &[("status", "active")]).await?;
        images.retain(|image| self.trusts(image) || image.id == wanted);
        // Concurrent first launches can each import the entry. Any of their images will do.
        let (tag, mut imports) = (format!("catalogue:{wanted}"), 0..);
        images.retain(|image| !image.tags.contains(&tag) || imports.next() == Some(0));
        if images.iter().any(|image| image.identify().contains(&wanted)) {
            return choose("image", wanted, images, Image::identify).map(Source::from);
        }
        let mut entries = self.catalogue().await?;
        let is_wanted = |name: &str| name.eq_ignore_ascii_case(wanted);
        let is_distro =
            |it: &Entry| it.properties.get("os_distro").and_then(Value::as_str).is_some_and(is_wanted);
        let named = entries.iter().position(|entry| is_wanted(&entry.name));
        if let Some(position) = named.or_else(|| entries.iter().position(is_distro)) {
            return Ok(entries.remove(position).into());
        }
        entries.retain(|entry| !entry.image.as_ref().is_some_and(Image::is_ready));
        let all = entries.into_iter().map(Source::from).chain(images.into_iter().map(Source::from));
        choose("image", wanted, all.collect(), |it: &Source| [&it.id, &it.name])
    }

    /// Starts an entry's import unless it has been started, and returns the image's id.
    pub async fn import_entry(&self, entry: &Entry) -> Result<String> {
        if let Some(image) = &entry.image {
            if image.has_failed() {
                self.start_import(&image.id, &entry.url, Some(&entry.checksum)).await?;
            }
            return Ok(image.id.clone());
        }
        let mut attributes = entry.properties.clone();
        attributes.extend([
            ("name".into(), json!(entry.name)),
            ("tags".into(), json!([entry.tag()])),
            ("disk_format".into(), json!(entry.disk_format)),
            ("min_disk".into(), json!(entry.min_disk)),
            ("min_ram".into(), json!(entry.min_ram)),
            ("os_admin_user".into(), json!(entry.login_user)),
        ]);
        self.import(attributes, &entry.url, Some(&entry.checksum)).await
    }

    /// Creates an image, starts its download and returns its id. `checksum` is a digest or a checksum file's URL.
    pub async fn import(
        &self,
        mut image: Map<String, Value>,
        url: &str,
        checksum: Option<&str>,
    ) -> Result<String> {
        image.insert("container_format".into(), "bare".into());
        let id: String = self.fetch(Request::post(IMAGE, &["images"], image.into()), "id").await?;
        let started = self.start_import(&id, url, checksum).await;
        if started.is_err() {
            // The first error is the one to report.
            let _ = self.send(Request::delete(IMAGE, &["images", &id])).await;
        }
        started.map(|()| id)
    }

    async fn start_import(&self, image: &str, url: &str, checksum: Option<&str>) -> Result<()> {
        let body = json!({ "method": { "name": "web-download", "uri": url, "checksum": checksum } });
        self.send(Request::post(IMAGE, &["images", image, "import"], body)).await
    }

    pub(crate) async fn image(&self, id: &str) -> Result<Image> {
        self.fetch(Request::get(IMAGE, &["images", id]), "").await
    }

    /// The progress of an import, or `None` if there is nothing to wait for. A failed import is an error.
    pub async fn import_progress(&self, id: &str) -> Result<Option<Download>> {
        let image = self.image(id).await?;
        if !image.has_failed() {
            return Ok(image.download());
        }
        let tasks: Vec<Task> = self.fetch(Request::get(IMAGE, &["images", id, "tasks"]), "tasks").await?;
        let latest = tasks.iter().rev().max_by_key(|task| &task.created_at);
        let reason = latest.map_or("", |task| &task.message);
        Err(Error::new(
            StatusCode::CONFLICT,
            format!("The import of {} failed. {reason}", image.identify()[1]),
        ))
    }
}
