//! The catalogue, and imports from a URL.

use kodiak_launch::{Download, Entry};

use super::{IMAGES, format_field, minimums, visibility};
use crate::api::{Id, Service};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::t;
use crate::pages::launch::cloud;
use crate::ui::{Badge, Cell, Done, Facts, Field, Form, Html, Link, Meter, Row, Table, bytes};

pub fn meter(download: Download) -> Cell {
    let total = download.total.and_then(|total| i64::try_from(total).ok()).unwrap_or(-1);
    Cell::Meter(Meter::new(t("Progress"), download.bytes, total, bytes).without_warning())
}

pub async fn catalogue(cx: Context) -> Result<Vec<Html>> {
    if !cx.param("q").is_empty() {
        return Ok(Vec::new());
    }
    let entries = match cloud(&cx, cx.project()).catalogue().await {
        Ok(entries) if entries.is_empty() => return Ok(Vec::new()),
        Ok(entries) => entries,
        Err(error) => return Ok(vec![Html::of(&Facts::failed(t("Catalogue"), &error.into()))]),
    };
    let table = Table::new(t("Catalogue"), [t("Name"), t("Status")]).section([]);
    Ok(vec![Html::of(&table.rows(entries.iter().map(|entry| row(&cx, entry))))])
}

fn row(cx: &Context, entry: &Entry) -> Row {
    let params = [("id", entry.name.as_str())];
    let import = IMAGES.button("import_entry", &params).immediate();
    let Some(image) = &entry.image else {
        return Row::new(&entry.title, [entry.title.clone().into(), t("Not imported").into()]).button(import);
    };
    let name = Cell::Link(Link::new(&entry.title, IMAGES.href(&Id(image.id.clone()))));
    if image.has_failed() {
        return Row::new(&entry.title, [name, Cell::Badge(Badge::of("error"))]).button(import);
    }
    let row = Row::new(&entry.title, [name, image.download().map_or(t("Imported").into(), meter)]);
    if cx.has(Service::Nova) { row.button(IMAGES.button("launch", &params)) } else { row }
}

/// The progress or the failure of an image's import.
pub async fn import_state(cx: Context) -> Result<Vec<Html>> {
    let facts = match cloud(&cx, cx.project()).import_progress(cx.param("id")).await {
        Ok(download) => download.map(|download| Facts::new(t("Import"), [(t("Progress"), meter(download))])),
        Err(error) => Some(Facts::failed(t("Import"), &error.into())),
    };
    Ok(facts.iter().map(Html::of).collect())
}

pub async fn import_entry(cx: Context) -> Result<Form> {
    let cloud = cloud(&cx, cx.project());
    let entry = cloud.catalogue().await?.into_iter().find(|entry| entry.name == cx.param("id"));
    let entry = entry.ok_or_else(Error::not_found)?;
    let form = Form::about(t("Import"), &entry.title).done(t("Importing {}"));
    Ok(form.run(async move |_, _| Ok(cloud.import_entry(&entry).await.map(|_| Done::default())?)))
}

/// It shows no command, because the `openstack` client cannot send the checksum.
pub async fn import_url(cx: Context) -> Result<Form> {
    let checksum = Field::text("checksum", t("Checksum")).trimmed().optional();
    let form = Form::new(t("Import from URL"))
        .done(t("Importing {}"))
        .fields([Field::text("url", t("URL")).trimmed(), Field::name().trimmed(), format_field()])
        .field(checksum.hint(t("A SHA-256 or SHA-512 digest, or the URL of a file such as SHA256SUMS.")))
        .field(login_user_field())
        .field(visibility(&cx, "shared").advanced())
        .fields(minimums(0, 0));
    Ok(form.run(async |cx, mut input| {
        let [url, checksum] = ["url", "checksum"].map(|name| input.take(name).unwrap_or_default());
        let cloud = cloud(&cx, cx.project());
        let id = cloud.import(input.0, url.as_str().unwrap_or_default(), checksum.as_str()).await?;
        Ok(Done { redirect: Some(IMAGES.href(&Id(id))), ..Done::default() })
    }))
}

fn login_user_field() -> Field {
    let field = Field::text("os_admin_user", t("Login user")).trimmed().optional();
    field.hint(t("The account that gets the SSH key, such as debian."))
}
