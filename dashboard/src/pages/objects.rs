//! The object browser and the page of one object.

use askama::Template;
use http::{HeaderMap, Method, StatusCode};
use time::OffsetDateTime;
use time::format_description::well_known::{Rfc2822, Rfc3339};

use super::bucket_settings::{self, Exposure};
use super::buckets::{self, BUCKETS, Bucket};
use super::object_actions::OBJECTS;
use super::object_listing::{Entry, Item, Listing};
use super::object_protection;
use super::transfer::Preview;
use crate::api::{self, Call, Id, Service, encode, header};
use crate::context::Context;
use crate::error::{Error, Result, if_allowed, optional};
use crate::i18n::t;
use crate::s3::Target;
use crate::ui::{Badge, Button, Cell, Code, Facts, Link, Notice, Page, Pager, Row, Table, Tone, bytes};

/// Bytes of a text object that its page shows.
const MAX_TEXT_PREVIEW: usize = 64 << 10;
/// Entries that are fetched and sorted at once. The API cannot list folders apart from objects.
const WINDOW: usize = 1000;
const PAGE_SIZE: usize = 100;

/// An object, or one version of it.
#[derive(Clone)]
pub struct Object {
    pub bucket: Id,
    pub key: String,
    pub version: String,
}

impl Object {
    pub fn of(cx: &Context) -> Result<Object> {
        let key = Some(cx.param("key")).filter(|key| !key.is_empty()).ok_or_else(Error::not_found)?;
        Ok(Object { bucket: buckets::id(cx)?, key: key.to_owned(), version: cx.param("version").to_owned() })
    }

    /// The path below the account. URL parsers resolve `.` and `..`, so such a key is sent as one segment.
    pub fn path(&self) -> String {
        let is_plain = self.key.split('/').all(|segment| !matches!(segment, "" | "." | ".."));
        let path = format!("{}%2F{}", self.bucket, encode(&self.key));
        format!("/{}", if is_plain { path.replace("%2F", "/") } else { path })
    }

    /// A request in the API that the login uses.
    pub fn call(&self, cx: &Context, method: Method) -> Call {
        if cx.key().is_some() {
            return Service::S3.call(method, self.path()).query("versionId", &self.version).transfer();
        }
        Service::Swift.call(method, self.path()).query("version-id", &self.version)
    }

    /// The same object in the S3 API.
    pub fn target(&self, cx: &Context) -> Target {
        Target::bucket(cx, &self.bucket).object(&self.key, &self.version)
    }

    pub async fn head(&self, cx: &Context) -> Result<Option<HeaderMap>> {
        let response = cx.send(self.call(cx, Method::HEAD)).await;
        let needs_key =
            t("This object is encrypted with the client's own key (SSE-C). Use an S3 client to read it.");
        let response = match response {
            Err(error) if cx.key().is_some() => Err(error.explain(StatusCode::BAD_REQUEST, needs_key)),
            response => response,
        };
        Ok(optional(response)?.map(|response| response.headers().clone()))
    }

    fn href(&self, page: &str) -> String {
        api::url(
            &format!("/buckets/{}/{page}", self.bucket),
            &[("key", &self.key), ("version", &self.version)],
        )
    }

    fn button(&self, action: &str, then: &str) -> Button {
        OBJECTS.button(
            action,
            &[("id", &self.bucket.0), ("key", &self.key), ("version", &self.version), ("then", then)],
        )
    }

    /// The prefix of the folder that the object is in.
    pub fn folder(&self) -> &str {
        parent(&self.key)
    }
}

pub fn parent(key: &str) -> &str {
    key.strip_suffix('/').unwrap_or(key).rfind('/').map_or("", |slash| &key[..=slash])
}

pub fn folder_href(bucket: &Id, prefix: &str) -> String {
    api::url(&BUCKETS.href(bucket), &[("prefix", prefix)])
}

/// A page titled with the last part of `key`, with links to the folders above it.
fn page_in(bucket: &Id, key: &str) -> Page {
    let folder = parent(key);
    let mut page = Page::new(if key.is_empty() { &bucket.0 } else { &key[folder.len()..] });
    page.crumbs.push(BUCKETS.crumb());
    page.crumbs.extend((!key.is_empty()).then(|| Link::new(&bucket.0, BUCKETS.href(bucket))));
    let mut prefix = String::new();
    for name in folder.split_inclusive('/') {
        prefix.push_str(name);
        page.crumbs.push(Link::new(
            name.strip_suffix('/').filter(|name| !name.is_empty()).unwrap_or(name),
            folder_href(bucket, &prefix),
        ));
    }
    page
}

/// Buttons for forms that act on one item, or with none on the selection.
fn batch_buttons(cx: &Context, actions: &[&str], item: Option<&Item>) -> Vec<Button> {
    let params =
        [("id", cx.param("id")), ("prefix", cx.param("prefix")), ("item", item.map_or("", Item::encoded))];
    let available = actions.iter().filter(|action| cx.has(Service::S3) || action.starts_with("delete"));
    available.map(|action| OBJECTS.button(action, &params)).collect()
}

fn row(cx: &Context, bucket: &Id, prefix: &str, entry: Entry) -> Row {
    let (link, item, object) =
        (entry.link(bucket, prefix, cx.param("tab")), entry.item(), entry.object(bucket));
    let batch = |actions: &[&str]| batch_buttons(cx, actions, Some(&item));
    let single = |action| vec![object.button(action, "")];
    let badge = |label, tone| Cell::Badge(Badge::new(label, tone));
    let (kind, menu) = if item.is_folder() && cx.param("tab") == "versions" {
        (t("Folder").into(), batch(&["undelete", "rewind", "delete_versions"]))
    } else if item.is_folder() {
        (t("Folder").into(), batch(&["rename", "copy_to", "move_to", "delete_items"]))
    } else if object.version.is_empty() {
        (
            if entry.content_type.is_empty() { t("File").into() } else { entry.content_type.clone().into() },
            [single("share"), batch(&["rename", "copy_to", "move_to"]), single("delete")].concat(),
        )
    } else if entry.is_delete_marker() {
        (badge(t("Delete marker"), Tone::Neutral), single("delete_marker"))
    } else if entry.is_latest {
        (badge(t("Current version"), Tone::Good), single("delete"))
    } else {
        (t("Earlier version").into(), [single("restore"), single("delete")].concat())
    };
    let has_data = !item.is_folder() && !entry.is_delete_marker();
    let size = has_data.then(|| bytes(entry.bytes)).into();
    let mut row =
        Row::new(link.label.clone(), [Cell::Link(link), size, kind, Cell::time(entry.last_modified)])
            .menu(menu);
    row.key = item.encoded().to_owned();
    if has_data { row.download(object.href("data")) } else { row }
}

/// Fetches one entry more than a window, and one for the folder's own marker object.
async fn list(cx: &Context, bucket: &Id, prefix: &str, with_versions: bool) -> Result<Vec<Entry>> {
    Listing { bucket, prefix, with_versions }.level(cx, Pager::marker(cx), WINDOW + 2).await
}

fn table(cx: &Context, bucket: &Id, prefix: &str, mut entries: Vec<Entry>) -> Table {
    let marker = |entry: &Entry| entry.marker(cx.param("tab") == "versions" || !entry.version_id.is_empty());
    let windows = Pager::cut_at(WINDOW, cx, &mut entries, marker);
    entries.sort_by_key(|entry| entry.subdir.is_none());
    let mut table = Table::new(t("Objects"), [t("Name"), t("Size"), t("Type"), t("Modified")]);
    table.pager = windows.subdivide((WINDOW, PAGE_SIZE), cx, &mut entries);
    table.rows(entries.into_iter().map(|entry| row(cx, bucket, prefix, entry)))
}

/// The heading, menu and tabs that a bucket's objects, versions and settings share.
async fn frame(cx: &Context, id: &Id, prefix: &str) -> Result<(Page, Bucket)> {
    let (bucket, exposure, transfers) =
        tokio::join!(Bucket::get(cx, id), Exposure::of(cx, id), super::bucket_transfers::blocks(cx, id));
    let (bucket, mut page) = (bucket?, page_in(id, prefix));
    page.blocks = transfers;
    if exposure.is_public(&bucket) {
        page.status = Some(Badge::new(t("Public"), Tone::Warning));
    } else if cx.key().is_none() || (exposure.is_known && bucket.public.is_some()) {
        page.status = Some(Badge::new(t("Private"), Tone::Neutral));
    }
    if prefix.is_empty() {
        let button = |slug| BUCKETS.button(slug, &[("id", &id.0), ("then", "list")]);
        page.menu = BUCKETS.actions.iter().map(|it| button(it.slug)).collect();
    }
    if bucket.has_versions() {
        page.menu.splice(..0, batch_buttons(cx, &["undelete", "rewind"], Some(&Item::new(prefix, true))));
    }
    let tabs = [
        ("", t("Objects"), true),
        ("versions", t("Versions"), bucket.has_versions()),
        ("settings", t("Settings"), prefix.is_empty() && cx.has(Service::S3)),
    ];
    for (tab, label, _) in tabs.into_iter().filter(|(.., is_offered)| *is_offered) {
        let href = api::url(&BUCKETS.href(id), &[("prefix", prefix), ("tab", tab)]);
        page.tabs.push(Link::new(label, href).current(cx.param("tab") == tab));
    }
    if page.tabs.len() == 1 {
        page.tabs.clear();
    }
    Ok((page, bucket))
}

pub async fn browse(cx: Context) -> Result<Page> {
    let (id, prefix, with_versions) = (buckets::id(&cx)?, cx.param("prefix"), cx.param("tab") == "versions");
    if cx.param("tab") == "settings" {
        let (mut page, bucket) = frame(&cx, &id, "").await?;
        page.blocks.extend(bucket_settings::sections(&cx, &bucket).await);
        return Ok(page);
    }
    let searched = format!("{prefix}{}", cx.param("q"));
    let (frame, entries) = tokio::join!(frame(&cx, &id, prefix), list(&cx, &id, &searched, with_versions));
    let (mut page, bucket) = frame?;
    page.upload = Some(BUCKETS.href(&id));
    let mut entries = match entries {
        // The key may still be allowed to upload here, or to list a folder.
        Err(error) if error.status == StatusCode::FORBIDDEN && cx.key().is_some() => {
            page.buttons.push(BUCKETS.button("open", &[]));
            return Ok(
                page.block(&error.explain(StatusCode::FORBIDDEN, t("This key may not list these objects.")))
            );
        }
        entries => entries?,
    };
    entries.retain(|entry| with_versions || entry.key() != prefix || entry.bytes > 0);
    let mut table = match cx.param("q") {
        "" if !cx.session.may_write => table(&cx, &id, prefix, entries),
        "" => table(&cx, &id, prefix, entries)
            .empty("upload", t("No objects here yet. Drop files on this page, or choose Upload.")),
        _ => table(&cx, &id, prefix, entries).empty("search", t("Nothing matches your search.")),
    };
    if !with_versions {
        let zip = api::url(&format!("/buckets/{id}/zip"), &[("prefix", prefix)]);
        table.selection = Some((zip, batch_buttons(&cx, &["copy_to", "move_to", "delete_items"], None)));
    }
    if bucket.has_versions() && !with_versions && cx.param("q").is_empty() {
        table.first_step = batch_buttons(&cx, &["undelete"], Some(&Item::new(prefix, true))).pop();
    }
    let mut page = page.block(&table);
    page.search = Some(t("Search by prefix"));
    page.buttons = vec![OBJECTS.button("create_folder", &[("id", &id.0), ("prefix", prefix)])];
    if prefix.is_empty() && cx.has(Service::S3) && cx.may_manage() {
        page.buttons.push(BUCKETS.button("connect_application", &[("id", &id.0)]));
    }
    Ok(page)
}

#[derive(Template)]
#[template(path = "preview.html")]
struct Media<'a> {
    preview: Preview,
    href: String,
    name: &'a str,
}

pub async fn show(cx: Context) -> Result<Page> {
    let object = Object { version: String::new(), ..Object::of(&cx)? };
    let (bucket, headers) = tokio::try_join!(Bucket::get(&cx, &object.bucket), object.head(&cx))?;
    let mut versions = Vec::new();
    if bucket.has_versions() {
        versions = if_allowed(list(&cx, &object.bucket, &object.key, true).await)?.unwrap_or_default();
        versions.retain(|entry| entry.name == object.key);
    }
    let mut page = page_in(&object.bucket, &object.key);
    match headers {
        Some(headers) => page = describe(&cx, page, &object, &headers, &bucket).await?,
        None if versions.is_empty() => {
            return Err(Error::new(
                StatusCode::NOT_FOUND,
                t("The object {} does not exist.").with(&object.key),
            ));
        }
        None => {
            page = page.block(&Notice {
                tone: Tone::Warning,
                text: t("This object is deleted. You can restore an earlier version.").into(),
            })
        }
    }
    if !versions.is_empty() {
        let mut table = table(&cx, &object.bucket, object.folder(), versions).section([]);
        table.title = t("Versions");
        page = page.block(&table);
    }
    Ok(page)
}

async fn describe(
    cx: &Context,
    mut page: Page,
    object: &Object,
    headers: &HeaderMap,
    bucket: &Bucket,
) -> Result<Page> {
    let modified = OffsetDateTime::parse(header(headers, "last-modified"), &Rfc2822).ok();
    let size = header(headers, "content-length").parse().unwrap_or(0);
    let content_type = header(headers, "content-type");
    page.download = Some(object.href("data"));
    page.menu = vec![object.button("share", ""), object.button("delete", "folder")];
    page = page.block(&Facts::new(
        t("Details"),
        [
            (t("Size"), bytes(size).into()),
            (t("Type"), content_type.to_owned().into()),
            (t("Modified"), Cell::time(modified.and_then(|time| time.format(&Rfc3339).ok()))),
            (t("ETag"), Cell::code(header(headers, "etag").trim_matches('"'))),
            (t("S3 URI"), Cell::code(format!("s3://{}/{}", object.bucket.0, object.key))),
        ],
    ));
    let metadata_prefix = if cx.key().is_some() { "x-amz-meta-" } else { "x-object-meta-" };
    let pair = |name: &http::HeaderName| {
        Some((
            name.as_str().strip_prefix(metadata_prefix)?.to_owned(),
            header(headers, name.as_str()).to_owned().into(),
        ))
    };
    let metadata: Vec<(String, Cell)> = headers.keys().filter_map(pair).collect();
    if !metadata.is_empty() {
        page = page.block(&Facts::new(t("Metadata"), metadata));
    }
    let (protection, exposure) =
        tokio::join!(object_protection::section(cx, object, headers), Exposure::of(cx, &object.bucket));
    // S3 may not be running, and no URL can name a key such as `..` in its API.
    if let Some(section) = optional(protection).transpose() {
        page = page.block(&section.unwrap_or_else(|error| Facts::failed(t("Protection and expiry"), &error)));
    }
    if exposure.is_public(bucket)
        && let Some(link) = public_link(cx, object, headers).await
    {
        page = page.block(&Code::new(t("Public link"), link));
    }
    Ok(match Preview::of(content_type).filter(|_| size > 0 && !headers.contains_key("content-encoding")) {
        Some(Preview::Text) => {
            let title =
                if size > MAX_TEXT_PREVIEW as u64 { t("Preview of the first 64 KiB") } else { t("Preview") };
            match beginning(cx, object).await {
                Ok(text) => page.block(&Code::new(title, text)),
                Err(error) => page.block(&Facts::failed(t("Preview"), &error)),
            }
        }
        Some(preview) => {
            page.block(&Media { preview, href: object.href("data") + "&inline=1", name: &object.key })
        }
        None => page,
    })
}

/// A URL at which a client without credentials gets this object. Another account may hold the bucket's name in S3.
async fn public_link(cx: &Context, object: &Object, headers: &HeaderMap) -> Option<String> {
    let path = object.path();
    for service in [Service::S3, Service::Swift] {
        let Some(public) = cx.head_anonymously(service, &path).await else { continue };
        let is_equal =
            |name| header(&public, name).trim_matches('"') == header(headers, name).trim_matches('"');
        if is_equal("last-modified") && is_equal("content-length") && is_equal("etag") {
            return Some(format!("{}{path}", cx.public_url(service)));
        }
    }
    None
}

async fn beginning(cx: &Context, object: &Object) -> Result<String> {
    let range = format!("bytes=0-{}", MAX_TEXT_PREVIEW - 1);
    let mut response = cx.send(object.call(cx, Method::GET).header("range", range)).await?;
    let mut text = Vec::new();
    // A server may ignore the range.
    while text.len() < MAX_TEXT_PREVIEW
        && let Some(chunk) = response.chunk().await.map_err(Error::unexpected)?
    {
        text.extend_from_slice(&chunk);
    }
    Ok(String::from_utf8_lossy(&text[..text.len().min(MAX_TEXT_PREVIEW)]).into_owned())
}
