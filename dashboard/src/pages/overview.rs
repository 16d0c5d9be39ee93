//! The start page: the project's servers, buckets, recent events and quotas. For administrators, the store comes first.

mod store;

use std::collections::HashMap;

use askama::Template;
use futures_util::future::OptionFuture;
use serde::Deserialize;

use super::{buckets::BUCKETS, images::IMAGES, networks::NETWORKS, servers::SERVERS, volumes::VOLUMES};
use crate::api::{Service, header};
use crate::context::Context;
use crate::error::{Error, Result, optional};
use crate::i18n::{Text, t};
use crate::resource::Kind;
use crate::ui::{Button, Html, Link, Meter, Meters, Page, Table, bytes, count, gibibytes, icon, mebibytes};

#[derive(Template)]
#[template(path = "overview.html")]
struct Overview {
    shortcuts: Vec<Shortcut>,
    resources: Vec<Html>,
    usage: Vec<Html>,
}

struct Shortcut {
    icon: &'static str,
    button: Button,
    description: Text,
}

/// The `limits` of Nova and Cinder.
#[derive(Deserialize)]
struct Limits {
    absolute: HashMap<String, i64>,
}

/// One quota of Neutron or Glance.
#[derive(Clone, Copy, Deserialize)]
struct Quota {
    #[serde(alias = "usage")]
    used: u64,
    limit: i64,
}

#[derive(Template)]
#[template(ext = "html", source = r#"<h2 class="caption">{{ self::t("This project") }}</h2>"#)]
struct ProjectHeading;

pub async fn page(cx: Context) -> Result<Page> {
    let mut page = Page::new(t("Overview"));
    if !cx.session.is_admin {
        return Ok(page.block(&project(&cx).await?));
    }
    let (store, project) = tokio::join!(Box::pin(store::blocks(&cx)), Box::pin(project(&cx)));
    page.blocks = store;
    Ok(page.block(&ProjectHeading).block(&project?))
}

/// The overview of a login by key, which has no project.
pub async fn store_page(cx: Context) -> Result<Page> {
    if !cx.session.is_admin {
        return Err(Error::new(http::StatusCode::FORBIDDEN, t("Only administrators can see this page.")));
    }
    let mut page = Page::new(t("Overview"));
    page.blocks = store::blocks(&cx).await;
    Ok(page)
}

async fn project(cx: &Context) -> Result<Overview> {
    let shortcuts = [
        (&SERVERS, t("Boot a virtual machine from an image.")),
        (&BUCKETS, t("Store files for S3 and Swift clients.")),
        (&VOLUMES, t("Add a disk that outlives its server.")),
        (&IMAGES, t("Bring an operating system image.")),
    ];
    let shortcuts =
        shortcuts.into_iter().filter(|(kind, _)| cx.has(kind.service)).map(|(kind, description)| Shortcut {
            icon: kind.icon,
            button: kind.button(kind.create[0].slug, &[]),
            description,
        });
    let shortcuts = shortcuts.filter(|it| it.button.is_offered()).collect();
    let (compute, objects, volumes, images, network, resources) =
        tokio::join!(compute(cx), objects(cx), volumes(cx), images(cx), network(cx), resources(cx));
    let cards: [(&Kind, _); 5] = [
        (&SERVERS, compute),
        (&VOLUMES, volumes),
        (&NETWORKS, network),
        (&BUCKETS, objects),
        (&IMAGES, images),
    ];
    let mut usage = Vec::new();
    for (kind, meters) in cards.into_iter().filter(|(kind, _)| cx.has(kind.service)) {
        usage.push(match meters {
            Ok(meters) => Html::of(&Meters { link: kind.crumb().icon(kind.icon), meters }),
            Err(error) if error.status == http::StatusCode::UNAUTHORIZED => return Err(error),
            // One service's failure does not hide the others.
            Err(error) => Html::of(&error),
        });
    }
    Ok(Overview { shortcuts, resources, usage })
}

/// The sections that have entries, or failed to load.
async fn resources(cx: &Context) -> Vec<Html> {
    // An administrator has the servers of all projects further up.
    let servers = OptionFuture::from((!cx.session.is_admin).then(|| first(cx, &SERVERS)));
    let (servers, buckets, events) =
        tokio::join!(servers, first(cx, &BUCKETS), super::servers::recent_events(cx));
    let block = |table: Result<Table>| match optional(table) {
        Ok(table) => table.filter(|table| !table.rows.is_empty()).map(|table| Html::of(&table)),
        Err(error) => Some(Html::of(&error)),
    };
    servers.into_iter().chain([buckets, events]).filter_map(block).collect()
}

async fn first(cx: &Context, kind: &Kind) -> Result<Table> {
    let values: Vec<serde_json::Value> = cx.fetch(kind.list(cx).query("limit", "5"), kind.many).await?;
    let views = values.into_iter().map(kind.view).collect::<Result<_>>()?;
    let mut table = kind.table_of(cx, views).await.section([]);
    table.more = Some(Link::new(t("Show all"), kind.crumb().href));
    Ok(table)
}

impl Limits {
    fn meter(&self, label: Text, used: &str, limit: &str, format: fn(u64) -> String) -> Meter {
        let used = self.absolute.get(used).map_or(0, |used| (*used).max(0).unsigned_abs());
        Meter::new(label, used, self.absolute.get(limit).copied().unwrap_or(-1), format)
    }
}

async fn compute(cx: &Context) -> Result<Vec<Meter>> {
    let limits: Limits = cx.fetch(Service::Nova.get("/limits"), "limits").await?;
    Ok(vec![
        limits.meter(t("Servers"), "totalInstancesUsed", "maxTotalInstances", count),
        limits.meter(t("vCPUs"), "totalCoresUsed", "maxTotalCores", count),
        limits.meter(t("Memory"), "totalRAMUsed", "maxTotalRAMSize", mebibytes),
    ])
}

async fn volumes(cx: &Context) -> Result<Vec<Meter>> {
    let limits: Limits = cx.fetch(Service::Cinder.get("/limits"), "limits").await?;
    Ok(vec![
        limits.meter(t("Volumes"), "totalVolumesUsed", "maxTotalVolumes", count),
        limits.meter(t("Capacity"), "totalGigabytesUsed", "maxTotalVolumeGigabytes", gibibytes),
        limits.meter(t("Snapshots"), "totalSnapshotsUsed", "maxTotalSnapshots", count),
        limits.meter(t("Backups"), "totalBackupsUsed", "maxTotalBackups", count),
    ])
}

async fn objects(cx: &Context) -> Result<Vec<Meter>> {
    let headers = optional(cx.send(Service::Swift.head("")).await)?.map(|found| found.headers().clone());
    let headers = headers.unwrap_or_default();
    let meter = |label, used, limit, format| {
        let used = header(&headers, used).parse().unwrap_or(0);
        Meter::new(label, used, header(&headers, limit).parse().unwrap_or(-1), format)
    };
    Ok(vec![
        meter(
            t("Buckets"),
            "x-account-container-count",
            "x-account-quota-containers",
            count as fn(u64) -> String,
        ),
        meter(t("Objects"), "x-account-object-count", "x-account-quota-count", count),
        meter(t("Size"), "x-account-bytes-used", super::quotas::bytes_quota(&headers), bytes),
    ])
}

fn quota_meters(
    quotas: &HashMap<String, Quota>,
    shown: &[(&str, Text)],
    format: fn(u64) -> String,
) -> Vec<Meter> {
    let meter = |(name, label): &(&str, Text)| {
        quotas.get(*name).map(|it| Meter::new(*label, it.used, it.limit, format))
    };
    shown.iter().filter_map(meter).collect()
}

async fn images(cx: &Context) -> Result<Vec<Meter>> {
    let usage = cx.fetch(Service::Glance.get("/info/usage"), "usage").await?;
    let mut meters = quota_meters(&usage, &[("image_count_total", t("Images"))], count);
    meters.extend(quota_meters(&usage, &[("image_size_total", t("Size"))], mebibytes));
    Ok(meters)
}

async fn network(cx: &Context) -> Result<Vec<Meter>> {
    let quotas = cx.fetch(Service::Neutron.get(format!("/quotas/{}/details", cx.project())), "quota").await?;
    let shown = [
        ("network", t("Networks")),
        ("router", t("Routers")),
        ("floatingip", t("Floating IPs")),
        ("security_group", t("Security groups")),
    ];
    Ok(quota_meters(&quotas, &shown, count))
}
