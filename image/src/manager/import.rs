//! Images whose bytes come from elsewhere, or have been staged: what takes longer than a request.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use kodiak_service::chunks::{Written, release};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Record, Select, Write};
use kodiak_service::queue::{Event, Task as Job};
use kodiak_service::{Error, Result};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use uuid::Uuid;

use super::download::PROGRESS;
use super::images::load;
use super::quotas::{QUOTAS, UPLOADING, charge};
use super::regions::{Behalf, Remote};
use super::{BARE, Images, TOPIC, transition};
use crate::checksum::Checksum;
use crate::convert;
use crate::inspect::Format;
use crate::model::{Content, IMPORT, Image, Progress, STORE, Source, Status, Task};
use crate::store;

/// How long clients can ask what has become of an import.
const REMEMBERED: Duration = Duration::from_secs(48 * 3600);
/// Names of the methods, as `/v2/info/import` has them.
pub const METHODS: [&str; 4] = ["glance-direct", "web-download", "copy-image", "glance-download"];
/// The property that says which stores are being filled.
const FILLING: &str = "os_glance_importing_to_stores";
/// The one that says in which nothing came of it.
const FAILED: &str = "os_glance_failed_import";

/// Where bytes come from.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Method {
    /// They have been staged.
    Direct,
    /// This address.
    Web(String),
    /// A URL and its checksum. As a field of the job, the checksum would be ignored by a worker of an older release.
    Verified(String, Checksum),
    /// They are there, and go to other stores as well.
    Copy,
    /// An image of another region.
    Region(Remote, Behalf),
}

/// Where an image is wanted.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Stores {
    /// The stores; none: the cloud's own.
    pub names: Vec<String>,
    /// Whether one of them is enough.
    pub lenient: bool,
}

/// The job.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Import {
    image: String,
    /// What clients see of it.
    task: String,
    method: Method,
    /// What was fetched.
    content: Option<Content>,
    /// What that is in the region that it was fetched from.
    #[serde(default)]
    source: Option<Source>,
    /// What it was made into.
    converted: Option<Content>,
    /// The `disk_format` before the conversion. A failed import restores it.
    #[serde(default)]
    converted_from: Option<String>,
    #[serde(default)]
    stores: Stores,
    /// Copies that were made, by their stores.
    #[serde(default)]
    copies: Vec<(String, Written)>,
    /// Stores in which nothing came of it.
    #[serde(default)]
    missed: Vec<String>,
    /// Whether the image was made for it, and goes if there are no bytes for it.
    #[serde(default)]
    is_new: bool,
}

/// Its steps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// The bytes come into the store.
    Fetch,
    /// They become those of a raw image, if that is configured.
    Convert,
    /// They go to other stores.
    Copy,
}

impl Job for Import {
    const NAME: &'static str = "image.import";
    const STEPS: &'static [Step] = &[Step::Fetch, Step::Convert, Step::Copy];
    const DEADLINE: Duration = Duration::from_secs(24 * 3600);
    const ATTEMPTS: u32 = 3;
    type Step = Step;
    type Service = Images;

    async fn act(&mut self, step: Step, images: &Images) -> Result<()> {
        // What a worker before this one has written, nothing names: it is freed by itself.
        let image = Image::get(&mut *images.db.read().await?, &self.image).await?;
        let image = image.ok_or_else(|| Error::not_found("image", &self.image))?;
        match (step, &self.method) {
            (Step::Fetch, Method::Copy) if image.manifest.is_none() => {
                let image = Image { store: self.first().to_owned(), ..image };
                self.content = Some(images.bring(&image).await?);
            }
            (Step::Fetch, Method::Direct | Method::Copy) | (Step::Convert, Method::Copy) => {}
            (Step::Fetch, Method::Web(address)) => {
                let (content, _) = images.download_from(&image, address).await?;
                self.content = Some(content);
            }
            (Step::Fetch, Method::Verified(address, checksum)) => {
                self.content = Some(images.download_verified(image, address, checksum).await?);
            }
            (Step::Fetch, Method::Region(remote, behalf)) => {
                let (content, source) = images.bring_from_region(image, (remote, behalf)).await?;
                (self.content, self.source) = (Some(content), Some(source));
            }
            (Step::Convert, _) => {
                let format = image.disk_format.clone();
                self.converted = images.convert(image).await?;
                self.converted_from = format.filter(|_| self.converted.is_some());
            }
            (Step::Copy, _) => self.copy(images, &image).await?,
        }
        Ok(())
    }

    async fn undo(&mut self, _: Step, _: &Images) -> Result<()> {
        Ok(())
    }

    async fn record(&self, event: Event<'_, Step>, db: &mut Write) -> Result<()> {
        let image = load(db, &self.image).await.ok().filter(|image| image.status == self.status());
        match (event, image) {
            (Event::Acted(Step::Copy), Some(image)) => {
                self.spread(db, image).await?;
                self.tell(db, Progress::Processing, "").await
            }
            (Event::Acted(step), Some(mut image)) => {
                let content = match step {
                    // Another job may have brought them meanwhile.
                    Step::Fetch => self.content.as_ref().filter(|_| image.manifest.is_none()),
                    _ => self.converted.as_ref(),
                };
                if let Some(content) = content {
                    if let Some(owner) = &image.owner {
                        // Others may have come in meanwhile.
                        let charge = charge(image.growth(content.written.size), image.is_staged());
                        QUOTAS.check(db, owner, &charge).await?;
                    }
                    if let Some(before) = &image.manifest {
                        release(db, before).await?;
                        image.disk_format = Some(Format::Raw.word().to_owned());
                    }
                    content.written.keep(db).await?;
                    if step == Step::Fetch {
                        self.first().clone_into(&mut image.store);
                        if let Some(source) = &self.source {
                            source.describe(&mut image);
                        }
                    }
                    image.fill(content);
                    store::update(db, &image).await?;
                }
                self.tell(db, Progress::Processing, "").await
            }
            (Event::Done, Some(mut image)) => {
                (image.status, image.updated_at) = (Status::Active, Timestamp::now());
                if let Some(source) = &self.source {
                    source.equip(&mut image);
                }
                tell_of(&mut image, "", &self.missed.join(","));
                store::update(db, &image).await?;
                self.tell(db, Progress::Success, "").await
            }
            (Event::Failed(why), Some(image)) if self.is_new => {
                for manifest in image.manifests() {
                    release(db, &manifest).await?;
                }
                store::delete(db, &image.id).await?;
                self.tell(db, Progress::Failure, why).await
            }
            (Event::Failed(why), Some(mut image)) => {
                if image.status == Status::Importing {
                    for manifest in image.empty() {
                        release(db, &manifest).await?;
                    }
                    image.disk_format = self.converted_from.clone().or(image.disk_format);
                }
                let missing = self.missing(&image);
                tell_of(&mut image, "", &missing);
                store::update(db, &image).await?;
                self.tell(db, Progress::Failure, why).await
            }
            (Event::Failed(why), None) => self.tell(db, Progress::Failure, why).await,
            (Event::Done, None) => self.tell(db, Progress::Failure, "The image was deleted.").await,
            (Event::Acted(_) | Event::Undone(_), _) => Ok(()),
        }
    }
}

impl Images {
    /// The raw image of a disk in another format, if that is wanted of it.
    async fn convert(&self, image: Image) -> Result<Option<Content>> {
        // What is packed in something else has not been inspected.
        let is_wanted =
            self.settings.import.convert_to_raw && image.container_format.as_deref() == Some(BARE);
        let format = image.disk_format.as_deref().and_then(Format::called);
        let format = format.filter(|format| is_wanted && convert::FORMATS.contains(format));
        let (Some(format), Some(manifest)) = (format, &image.manifest) else { return Ok(None) };
        let stored = self.chunks.read(manifest).await?.random().await?;
        let disk = convert::Disk::open(&stored, format).await?;
        let raw = Image { disk_format: Some(Format::Raw.word().to_owned()), ..image };
        // A few bytes can hold a disk of zeros that would take hours: each of them is hashed.
        self.check_disk(&raw, disk.size).await?;
        let pieces = disk.read(stored);
        let pieces = stream::unfold(pieces, async |mut pieces| Some((pieces.recv().await?, pieces)));
        Ok(Some(self.receive(&raw, false, &mut pieces.boxed()).await?))
    }
}

impl Import {
    fn new(image: &str, method: Method, stores: Stores) -> Import {
        Import {
            image: image.to_owned(),
            task: Uuid::new_v4().to_string(),
            method,
            content: None,
            source: None,
            converted: None,
            converted_from: None,
            stores,
            copies: Vec::new(),
            missed: Vec::new(),
            is_new: false,
        }
    }

    /// What its image is while it is under way.
    fn status(&self) -> Status {
        if matches!(self.method, Method::Copy) { Status::Active } else { Status::Importing }
    }

    /// As clients are told which stores are meant.
    fn wanted(&self) -> String {
        if self.stores.names.is_empty() { STORE.into() } else { self.stores.names.join(",") }
    }

    /// Those of them that an image is not in.
    fn missing(&self, image: &Image) -> String {
        let (wanted, has) = (self.wanted(), image.stores());
        wanted.split(',').filter(|store| !has.contains(store)).collect::<Vec<_>>().join(",")
    }

    /// The store that bytes come to first.
    fn first(&self) -> &str {
        match self.stores.names.first() {
            Some(store) if matches!(self.method, Method::Copy) => store,
            _ => STORE,
        }
    }

    async fn copy(&mut self, images: &Images, image: &Image) -> Result<()> {
        (self.copies, self.missed) = (Vec::new(), Vec::new());
        let has = image.stores();
        let mut failed = None;
        for store in self.stores.names.iter().filter(|store| !has.contains(&store.as_str())) {
            match images.copy_to(image, store).await {
                Ok(written) => self.copies.push((store.clone(), written)),
                Err(error) if !self.stores.lenient => return Err(error),
                Err(error) => {
                    tracing::warn!(?error, store, image = image.id, "failed to copy image to store");
                    self.missed.push(store.clone());
                    failed = Some(error);
                }
            }
        }
        match failed {
            Some(error) if self.missed.len() == self.stores.names.len() => Err(error),
            _ => Ok(()),
        }
    }

    /// Gives an image its copies. What came in by the cloud's own store leaves that if it was not asked for.
    async fn spread(&self, db: &mut Write, mut image: Image) -> Result<()> {
        if let (Some(owner), Some(size)) = (&image.owner, image.size) {
            let copies = u64::try_from(self.copies.len()).map_err(Error::internal)?;
            let more = u64::try_from(size).unwrap_or(0).saturating_mul(copies);
            QUOTAS.check(db, owner, &charge(more, false)).await?;
        }
        for (store, written) in &self.copies {
            written.keep(db).await?;
            image.add_copy(store, &written.id);
        }
        let names = &self.stores.names;
        let passes = !matches!(self.method, Method::Copy) && !names.is_empty();
        if passes
            && !names.iter().any(|name| name == STORE)
            && let Some(manifest) = image.take_copy(STORE)
        {
            release(db, &manifest).await?;
        }
        store::update(db, &image).await.map(drop)
    }

    async fn tell(&self, db: &mut Write, status: Progress, message: &str) -> Result<()> {
        let Some(mut task) = Task::get(db, &self.task).await? else { return Ok(()) };
        let now = Timestamp::now();
        (task.status, task.message, task.updated_at) = (status, message.to_owned(), now);
        if matches!(status, Progress::Success | Progress::Failure) {
            task.expires_at = Some(now.after(REMEMBERED));
        }
        task.update(db).await.map(drop)
    }
}

/// Says in an image's properties how far an import is: clients wait for that.
fn tell_of(image: &mut Image, filling: &str, failed: &str) {
    image.properties.retain(|name, _| !PROGRESS.contains(&name.as_str()));
    image.properties.insert(FILLING.into(), filling.into());
    image.properties.insert(FAILED.into(), failed.into());
}

/// Who asks for an import, and in which words.
pub struct Asked {
    /// Their user's id.
    pub user: String,
    /// Of their project.
    pub project: Option<String>,
    /// The request's id.
    pub request: String,
    /// What they sent.
    pub body: Map<String, Value>,
}

impl Images {
    /// Has an image imported, or copied, to some stores. That it will be, or that it could not be, is on stable storage when
    /// this returns.
    pub async fn import(&self, id: &str, (method, stores): (Method, Stores), asked: Asked) -> Result<()> {
        if let Method::Web(address) | Method::Verified(address, _) = &method {
            self.web.check(address).await?;
        }
        if let Method::Verified(_, Checksum::File(address)) = &method {
            self.web.check(address).await?;
        }
        let job = Import::new(id, method, stores);
        let begun = self.db.group((self.clone(), job, asked), |(images, job, asked), db| {
            Box::pin(async move {
                let image = load(db, &job.image).await?;
                images.start(db, image, (job, asked)).await.map(drop)
            })
        });
        begun.await
    }

    /// Makes an image of the bytes behind an address; what clients see of that. If it cannot be done there is no image.
    pub async fn import_new(&self, image: Image, address: String, asked: Asked) -> Result<Task> {
        self.web.check(&address).await?;
        let job = Import::new(&image.id, Method::Web(address), Stores::default());
        let job = Import { is_new: true, ..job };
        let begun = self.db.group((self.clone(), image, job, asked), |(images, image, job, asked), db| {
            Box::pin(async move {
                Images::create(db, image).await?;
                images.start(db, image.clone(), (job, asked)).await
            })
        });
        begun.await
    }

    async fn start(&self, db: &mut Write, mut image: Image, (job, asked): (&Import, &Asked)) -> Result<Task> {
        ready(&image, &job.method)?;
        // What was staged is counted already.
        if let (Method::Web(_) | Method::Verified(..) | Method::Region(..), Some(owner)) =
            (&job.method, &image.owner)
        {
            QUOTAS.check(db, owner, &[(UPLOADING, 1)]).await?;
        }
        (image.status, image.updated_at) = (job.status(), Timestamp::now());
        tell_of(&mut image, &job.wanted(), "");
        store::update(db, &image).await?;
        let task = job.task(asked);
        task.insert(db).await?;
        self.queue.cast(db, TOPIC, job)?;
        Ok(task)
    }

    /// The newest 1,000 imports of an image, or of all images.
    pub async fn tasks(&self, image: Option<&str>) -> Result<Vec<Task>> {
        let select = Select::<Task>::new().order("created_at DESC, id".into()).limit(1000);
        let select = image.into_iter().fold(select, |select, image| select.equal("image_id", image));
        Ok(select.all(&mut *self.db.read().await?).await?)
    }

    /// The task with this id.
    pub async fn task(&self, id: &str) -> Result<Task> {
        let found = Task::get(&mut *self.db.read().await?, id).await?;
        found.ok_or_else(|| Error::not_found("task", id))
    }
}

impl Import {
    fn task(&self, asked: &Asked) -> Task {
        let now = Timestamp::now();
        let stores: Vec<_> = self.wanted().split(',').map(Value::from).collect();
        let input = json!({ "image_id": self.image, "import_req": asked.body, "backend": stores });
        let (kind, input) = match input {
            Value::Object(input) if !self.is_new => ("api_image_import", input),
            _ => (IMPORT, asked.body.clone()),
        };
        Task {
            id: self.task.clone(),
            kind: kind.into(),
            status: Progress::Pending,
            owner: asked.project.clone(),
            user_id: asked.user.clone(),
            request_id: asked.request.clone(),
            image_id: self.image.clone(),
            input,
            message: String::new(),
            created_at: now,
            updated_at: now,
            expires_at: None,
        }
    }
}

/// Whether an image can be imported in this way now.
fn ready(image: &Image, method: &Method) -> Result<()> {
    let conflict = |message: &str| Err(Error::Conflict(message.into()));
    match (method, image.status) {
        (Method::Copy, Status::Active) => Ok(()),
        (Method::Copy, _) => conflict("Only images with status active can be targeted for copying"),
        (_, Status::Active) => conflict("Image with status active cannot be target for import"),
        (_, Status::Importing) => Err(transition(Status::Importing, Status::Importing)),
        (Method::Web(_) | Method::Verified(..), status) if status != Status::Queued => {
            conflict("Image needs to be in 'queued' state to use 'web-download' method")
        }
        (Method::Region(..), status) if status != Status::Queued => {
            conflict("Image needs to be in 'queued' state to use 'glance-download' method")
        }
        // They are those of the other image.
        (Method::Region(..), _) => Ok(()),
        (Method::Direct, status) if status != Status::Uploading || image.manifest.is_none() => {
            conflict("Image needs to be staged before 'glance-direct' method can be used")
        }
        _ if image.container_format.is_none() => conflict("'container_format' needs to be set before import"),
        _ if image.disk_format.is_none() => conflict("'disk_format' needs to be set before import"),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
