//! The form that imports an OVA as a server. `assets/ova.js` requests the preview.

use std::time::Duration;

use askama::Template;
use axum::body::Body;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt};
use http::StatusCode;
use kodiak_launch::Cloud;
use kodiak_launch::ova::{DISK_BUSES, Data, Imported, NIC_MODELS, Options, Ova, Upload};
use tokio::sync::oneshot;

use crate::api::Service::Glance;
use crate::api::{self, Id};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::{Text, t};
use crate::pages::flavors;
use crate::pages::launch::{cloud, command};
use crate::ui::{Cell, Choice, Done, Facts, Field, Form, Html, Input, gibibytes, mebibytes, quote};

/// The fields that are also options of `kodiak server import`.
const OPTIONS: [&str; 4] = ["network", "flavor", "disk-bus", "nic-model"];
/// The checkboxes that are also flags of that command.
const FLAGS: [&str; 2] = ["keep-mac", "ha"];
/// How long the rest of a refused file is read, so that the browser gets the response.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(3600);
const DEADLINE: Duration = Duration::from_secs(24 * 3600);
const LOGIN_RENEWAL: Duration = Duration::from_secs(10);

#[derive(Template)]
#[template(ext = "html", source = r#"<div data-ova aria-live="polite"></div>"#)]
struct Placeholder;

#[derive(Template)]
#[template(path = "ova.html")]
struct Preview {
    server: Html,
    changes: Vec<String>,
}

pub async fn import_ova(cx: Context) -> Result<Form> {
    let cloud = cloud(&cx, cx.project());
    let (networks, sizes) = tokio::try_join!(cloud.networks(), cloud.flavors())?;
    let networks =
        networks.iter().map(|it| Choice::new(&it.id, if it.name.is_empty() { &it.id } else { &it.name }));
    let sizes = sizes.iter().map(|it| flavors::choice(&it.id, &it.name, [it.vcpus, it.ram, it.disk]));
    let start = command::kodiak(&cx, "server import");
    let form = Form::new(t("Import OVA"))
        .note(t("Creates a server from a machine that VMware or VirtualBox has exported."))
        .fields([
            Field::file("file", t("File")),
            Field::name().trimmed().optional(),
            Field::select("network", t("Network"), networks).optional().advanced(),
            Field::select("flavor", t("Flavor"), sizes).optional().advanced(),
            model_field("disk-bus", t("Disk bus"), DISK_BUSES),
            model_field("nic-model", t("NIC model"), NIC_MODELS),
            Field::check("keep-mac", t("Keep MAC addresses"), false).advanced(),
            Field::check("ha", t("Highly available"), false).advanced(),
        ])
        .content(&Placeholder)
        .computed_command(move |input| equivalent_command(start, input));
    Ok(form.then("/servers").run(async |_, input| {
        let mut query = OPTIONS.map(|name| (name, input.text(name))).to_vec();
        query.push(("name", input.text("name")));
        query.extend(FLAGS.map(|name| (name, if input.is_checked(name) { "true" } else { "" })));
        Ok(Done { upload: Some(api::url("/servers/import/ova", &query)), ..Done::default() })
    }))
}

fn model_field(name: &'static str, label: Text, models: &[&str]) -> Field {
    let field = Field::select(name, label, models.iter().map(|model| Choice::new(*model, *model)));
    field.optional().advanced().hint(t("Choose virtio only if the guest has the driver."))
}

fn equivalent_command(start: String, input: &Input) -> String {
    let mut words = vec![start];
    for name in OPTIONS.into_iter().filter(|name| !input.text(name).is_empty()) {
        words.push(format!("--{name} {}", quote(input.text(name))));
    }
    words.extend(FLAGS.into_iter().filter(|name| input.is_checked(name)).map(|name| format!("--{name}")));
    let file = Some(input.text("file")).filter(|file| !file.is_empty()).unwrap_or("FILE");
    let arguments = [file, input.text("name")];
    words.extend(arguments.iter().any(|word| word.starts_with('-')).then(|| "--".to_owned()));
    words.extend(arguments.into_iter().filter(|word| !word.is_empty()).map(quote));
    words.join(" ")
}

fn options(cx: &Context) -> Options {
    let given = |name: &str| Some(cx.param(name).trim().to_owned()).filter(|value| !value.is_empty());
    let mut options = Options::default();
    options.name = given("name");
    options.flavor = given("flavor");
    options.networks = given("network").map(|network| vec![network]);
    options.disk_bus = given("disk-bus");
    options.nic_model = given("nic-model");
    options.keeps_macs = cx.param("keep-mac") == "true";
    options.highly_available = cx.param("ha") == "true";
    options
}

fn data(body: Body) -> Data {
    let interrupted = |_| kodiak_launch::Error::new(StatusCode::BAD_REQUEST, "The upload was interrupted.");
    body.into_data_stream().map_err(interrupted).boxed()
}

/// Describes the import, from the start of the file.
pub async fn preview(cx: Context, body: Body) -> Result<axum::response::Html<String>> {
    let head = axum::body::to_bytes(body, kodiak_launch::ova::HEAD as usize).await;
    let head = head.map_err(|error| Error::new(StatusCode::BAD_REQUEST, error.to_string()))?;
    let mut ova = Ova::open(data(head.into())).await?;
    let plan = cloud(&cx, cx.project()).plan_import(&mut ova, options(&cx)).await?;

    let disks: Vec<String> = plan.disks_gib.iter().copied().map(gibibytes).collect();
    let facts = [
        (t("Name"), plan.name),
        (t("Flavor"), format!("{} vCPU · {} RAM", plan.vcpus, mebibytes(plan.memory_mib))),
        (t("Disks"), disks.join(", ")),
        (t("Disk bus"), plan.disk_bus),
        (t("Firmware"), plan.firmware.to_owned()),
        (t("NIC model"), plan.nic_model),
    ];
    let server =
        Facts::new(t("New server"), facts.map(|(label, text)| (label, Cell::Text(text)))).section([]);
    Ok(axum::response::Html(Preview { server: Html::of(&server), changes: plan.changes }.to_string()))
}

/// Responds when the server exists. The work has its own task, which cleans up even if the browser leaves.
pub async fn upload(cx: Context, body: Body) -> Result<StatusCode> {
    let (respond, response) = oneshot::channel();
    let work = async move {
        let cloud = cloud(&cx, cx.project());
        let created = create(&cx, &cloud, body).await;
        let _ = respond.send(created.as_ref().map(|_| StatusCode::CREATED).map_err(Clone::clone));
        let Ok(imported) = created else { return };
        tokio::select! {
            finished = cloud.finish_import(&imported) => if let Err(error) = finished {
                tracing::warn!(server = imported.server, error = ?error.message, "import did not finish");
            },
            () = keep_login(&cx) => {}
        }
    };
    tokio::spawn(tokio::time::timeout(DEADLINE, api::BROWSER.scope(api::browser(), work)));
    Ok(response.await.map_err(Error::unexpected)??)
}

async fn create(cx: &Context, cloud: &Cloud, body: Body) -> kodiak_launch::Result<Imported> {
    let mut ova = Ova::open(data(body)).await?;
    let imported = match cloud.plan_import(&mut ova, options(cx)).await {
        Ok(plan) => cloud.import_ova(&mut ova, &plan, cx).await,
        Err(error) => Err(error),
    };
    if let Err(error) = &imported {
        // The browser misses the response if much of the file is left.
        tracing::warn!(error = ?error.message, "failed to import an OVA");
    }
    let _ = tokio::time::timeout(DISCARD_TIMEOUT, ova.discard()).await;
    imported
}

/// Filling the volumes may take longer than an unused login lasts.
async fn keep_login(cx: &Context) {
    loop {
        cx.login.touch(&cx.app).await;
        tokio::time::sleep(LOGIN_RENEWAL).await;
    }
}

impl Upload for Context {
    fn upload<'a>(
        &'a self,
        image: &'a str,
        size: u64,
        data: Data,
    ) -> BoxFuture<'a, kodiak_launch::Result<()>> {
        let call = Glance
            .put(format!("/images/{}/file", Id(image.to_owned())))
            .header("content-type", "application/octet-stream")
            .header("x-kodiak-early-refusal", "true")
            .header("content-length", size.to_string())
            .stream(Body::from_stream(data));
        Box::pin(async move {
            self.send(call)
                .await
                .map(drop)
                .map_err(|error| kodiak_launch::Error::new(error.status, error.message))
        })
    }
}
