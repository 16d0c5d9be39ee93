//! Downloads a selection as a ZIP archive, which is streamed without compression.
//!
//! A selection can be too long for a URL. The script posts it first, and gets a ticket for the download and its progress.

mod shared;

use std::collections::{HashSet, VecDeque};
use std::io::{self, Write};
use std::sync::{Arc, Weak};

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http::{Method, StatusCode};
use parking_lot::Mutex;
use serde::Serialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc2822;
use tokio::sync::{Notify, Semaphore, SemaphorePermit, mpsc};
use zip::write::{SimpleFileOptions, StreamWriter};
use zip::{CompressionMethod, DateTime, ZipWriter};

use super::buckets;
use super::object_listing::Item;
use super::objects::{Object, parent};
use crate::api::{Id, encode, header};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::{LANGUAGE, Language, t};
use crate::session::random_secret;
use crate::ui::{Html, count};

/// An archive ends with a directory of its entries, which is kept in memory until then.
const MAX_OBJECTS: u64 = 100_000;
const MAX_ITEMS: usize = 100;
const MAX_TICKETS: usize = 8;
const LISTED: usize = 1000;
/// Estimated bytes of memory for one download's buffers, and for one entry without its name.
const DOWNLOAD_COST: u32 = 4 << 20;
const ENTRY_COST: u32 = 512;
/// Bytes for all downloads of this process.
static MEMORY: Semaphore = Semaphore::const_new(384 << 20);

/// The user of each running download.
static USERS: Mutex<Vec<Weak<Id>>> = Mutex::new(Vec::new());
const MAX_PER_USER: usize = 4;

/// A login's latest downloads.
#[derive(Default)]
pub struct Archives(Mutex<VecDeque<Arc<Archive>>>);

struct Archive {
    ticket: String,
    project: Id,
    bucket: Id,
    /// Left out of the entries' names.
    prefix: String,
    items: Vec<Item>,
    progress: Mutex<Progress>,
    cancelled: Notify,
}

#[derive(Default, Serialize)]
struct Progress {
    sent_bytes: u64,
    total_bytes: u64,
    /// The object that is being sent, or has failed.
    key: String,
    error: Option<Html>,
    has_ended: bool,
}

fn find(cx: &Context) -> Result<Arc<Archive>> {
    let archives = cx.login.archives.0.lock();
    let found = archives.iter().find(|it| it.ticket == cx.param("ticket") && it.project == *cx.project());
    found.cloned().ok_or_else(Error::not_found)
}

/// Checks the size of a selection and returns its ticket.
pub async fn prepare(cx: Context, Json(mut items): Json<Vec<Item>>) -> Result<Json<String>> {
    let (bucket, prefix) = (buckets::id(&cx)?, cx.param("prefix").to_owned());
    if !(1..=MAX_ITEMS).contains(&items.len()) || items.iter().any(|item| !item.key().starts_with(&prefix)) {
        return Err(Error::invalid(t("Select 1 to {} entries of one folder.").with(MAX_ITEMS)));
    }
    items.sort_by(|a, b| a.key().cmp(b.key()));
    let (mut objects, mut progress) = (0, Progress::default());
    for item in &items {
        let mut marker = Some(String::new());
        while let Some(after) = marker {
            let entries = item.entries(&cx, &bucket, false, (&after, LISTED)).await?;
            if entries.is_empty() && after.is_empty() {
                return Err(Error::new(
                    StatusCode::NOT_FOUND,
                    t("The object {} does not exist.").with(item.key()),
                ));
            }
            marker = entries.get(LISTED - 1).map(|last| last.name.clone());
            progress.total_bytes += entries.iter().map(|entry| entry.bytes).sum::<u64>();
            objects += entries.len() as u64;
            if objects > MAX_OBJECTS {
                let message = t("A ZIP archive holds up to {} objects. Select fewer, or use an S3 client.");
                return Err(Error::invalid(message.with(count(MAX_OBJECTS))));
            }
        }
    }
    let (ticket, project) = (random_secret().expose().to_owned(), cx.project().clone());
    let (progress, cancelled) = (Mutex::new(progress), Notify::new());
    let archive = Archive { ticket: ticket.clone(), project, bucket, prefix, items, progress, cancelled };
    if let Some(key) = cx.key() {
        shared::save(key, archive).await?;
        return Ok(Json(ticket));
    }
    let mut archives = cx.login.archives.0.lock();
    archives.push_front(Arc::new(archive));
    archives.make_contiguous().sort_by_key(|archive| archive.progress.lock().has_ended);
    archives.truncate(MAX_TICKETS);
    Ok(Json(ticket))
}

pub async fn progress(cx: Context) -> Result<Response> {
    if let Some(key) = cx.key() {
        return Ok(Json(shared::progress(key, cx.param("ticket")).await?).into_response());
    }
    Ok(Json(&*find(&cx)?.progress.lock()).into_response())
}

pub async fn cancel(cx: Context) -> Result<StatusCode> {
    match cx.key() {
        Some(key) => shared::cancel(key, cx.param("ticket")).await?,
        None => find(&cx)?.cancelled.notify_one(),
    }
    Ok(StatusCode::NO_CONTENT)
}

pub async fn download(cx: Context) -> Result<Response> {
    let archive = match cx.key() {
        Some(key) => {
            let archive = shared::load(&cx, key).await?;
            tokio::spawn(shared::follow(cx.clone(), archive.clone()));
            archive
        }
        None => find(&cx)?,
    };
    let path = if let [only] = &archive.items[..] { only.key() } else { &archive.prefix };
    let name = Some(path[parent(path).len()..].trim_end_matches('/')).filter(|it| !it.is_empty());
    let disposition =
        format!("attachment; filename*=UTF-8''{}.zip", encode(name.unwrap_or(&archive.bucket.0)));
    let (sender, mut receiver) = mpsc::channel(2);
    let browser = crate::api::browser();
    tokio::spawn(LANGUAGE.scope(Language::current(), async move {
        let written = tokio::select! {
            biased;
            () = sender.closed() => None,
            () = archive.cancelled.notified() => None,
            written = crate::api::BROWSER.scope(browser, write(&cx, &archive, &sender)) => Some(written),
        };
        let is_complete = matches!(written, Some(Ok(())));
        archive.progress.lock().error = written.and_then(Result::err).map(|error| Html::of(&error));
        archive.progress.lock().has_ended = true;
        if is_complete {
            let _ = sender.send(None).await;
        }
    }));
    // Any end but `None` breaks the connection, so that the browser cannot take a partial archive for a whole one.
    let body = futures_util::stream::poll_fn(move |context| {
        receiver
            .poll_recv(context)
            .map(|chunk| chunk.ok_or_else(|| io::Error::other("the archive is incomplete")).transpose())
    });
    let headers = [("content-type", "application/zip"), ("content-disposition", disposition.as_str())];
    Ok((headers, Body::from_stream(body)).into_response())
}

type Sender = mpsc::Sender<Option<Vec<u8>>>;

/// Collects the output of the synchronous ZIP writer until it is sent.
#[derive(Clone, Default)]
struct Output(Arc<Mutex<Vec<u8>>>);

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Output {
    async fn send(&self, sender: &Sender) {
        let bytes = std::mem::take(&mut *self.0.lock());
        // `download` notices a closed channel.
        let _ = sender.send(Some(bytes)).await;
    }
}

fn busy() -> Error {
    Error::new(StatusCode::SERVICE_UNAVAILABLE, t("Too many archives are being downloaded. Try again later."))
}

fn reserve(bytes: u32) -> Result<SemaphorePermit<'static>> {
    MEMORY.try_acquire_many(bytes).map_err(|_| busy())
}

/// Counts a download against its user's limit, until the result is dropped.
fn admit(user: &Id) -> Result<Arc<Id>> {
    let (mut users, user) = (USERS.lock(), Arc::new(user.clone()));
    users.retain(|other| other.strong_count() > 0);
    if users.iter().filter_map(Weak::upgrade).filter(|other| *other == user).count() >= MAX_PER_USER {
        return Err(busy());
    }
    users.push(Arc::downgrade(&user));
    Ok(user)
}

async fn write(cx: &Context, archive: &Archive, sender: &Sender) -> Result<()> {
    let _admitted = admit(&cx.login.user)?;
    let (mut memory, output) = (reserve(DOWNLOAD_COST)?, Output::default());
    let (mut zip, mut files) = (ZipWriter::new_stream(output.clone()), HashSet::new());
    for item in &archive.items {
        let mut marker = Some(String::new());
        while let Some(after) = marker {
            let entries = item.entries(cx, &archive.bucket, false, (&after, LISTED)).await?;
            marker = entries.get(LISTED - 1).map(|last| last.name.clone());
            for entry in entries {
                memory.merge(reserve(ENTRY_COST + 4 * entry.name.len() as u32)?);
                archive.progress.lock().key.clone_from(&entry.name);
                let mut response =
                    start_entry(cx, &mut zip, &entry.object(&archive.bucket), &archive.prefix, &mut files)
                        .await?;
                loop {
                    output.send(sender).await;
                    cx.login.touch(&cx.app).await;
                    let chunk =
                        response.chunk().await.map_err(|error| Error::unexpected(error.without_url()))?;
                    let Some(chunk) = chunk else { break };
                    zip.write_all(&chunk).map_err(Error::unexpected)?;
                    archive.progress.lock().sent_bytes += chunk.len() as u64;
                }
            }
        }
    }
    zip.finish().map_err(Error::unexpected)?;
    output.send(sender).await;
    Ok(())
}

async fn start_entry(
    cx: &Context,
    zip: &mut ZipWriter<StreamWriter<Output>>,
    object: &Object,
    prefix: &str,
    files: &mut HashSet<String>,
) -> Result<reqwest::Response> {
    let response = cx.send(object.call(cx, Method::GET)).await?;
    let modified =
        OffsetDateTime::parse(header(response.headers(), "last-modified"), &Rfc2822).ok().and_then(|at| {
            DateTime::from_date_and_time(
                at.year() as u16,
                at.month().into(),
                at.day(),
                at.hour(),
                at.minute(),
                at.second(),
            )
            .ok()
        });
    let options = SimpleFileOptions::default()
        .compression_method(CompressionMethod::Stored)
        .last_modified_time(modified.unwrap_or_default())
        .large_file(response.content_length().is_none_or(|size| size >= u32::MAX.into()));
    let path = object.key.strip_prefix(prefix).unwrap_or(&object.key);
    let started = match path.strip_suffix('/').filter(|_| response.content_length() == Some(0)) {
        Some(folder) => zip.add_directory(entry_name(folder, files), options),
        None => {
            let name = entry_name(path, files);
            files.insert(name.clone());
            zip.start_file(name, options)
        }
    };
    started.map(|_| response).map_err(Error::unexpected)
}

/// Escapes what could make an unpacker write outside its folder, and names that one of `files` has taken.
fn entry_name(path: &str, files: &HashSet<String>) -> String {
    let escape = |name: &str| match name {
        "" => "%2F".to_owned(),
        "." | ".." => name.replace('.', "%2E"),
        _ if name.get(1..2) == Some(":") => name.replacen(':', "%3A", 1),
        _ => name.to_owned(),
    };
    path.replace('\\', "%5C").split('/').map(escape).fold(String::new(), |folder, name| {
        let mut name = if folder.is_empty() { name } else { format!("{folder}/{name}") };
        while files.contains(&name) {
            name += "%2F";
        }
        name
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_user_cannot_take_every_download() {
        let [ada, bob] = ["ada", "bob"].map(|name| Id(name.into()));
        let mut running: Vec<_> = (0..MAX_PER_USER).map(|_| admit(&ada).unwrap()).collect();
        assert!(admit(&ada).is_err() && admit(&bob).is_ok());
        running.pop();
        assert!(admit(&ada).is_ok());
    }
}
