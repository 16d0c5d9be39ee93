//! The space of the largest buckets and accounts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;

use super::{ask, warning};
use crate::api::{Id, Service};
use crate::context::Context;
use crate::error::Result;
use crate::i18n::{Text, t};
use crate::pages::buckets::BUCKETS;
use crate::pages::projects::PROJECTS;
use crate::resource::resolve;
use crate::ui::{Cell, Html, Link, Meter, Notice, PAGE_SIZE, Row, Table, Tone, bytes, count};

/// The store reads every bucket's totals, and pages poll. A result is reused for this multiple of the time that it took.
const REUSE_FACTOR: u32 = 10;
const MAX_REUSE: Duration = Duration::from_secs(120);
const ON_OVERVIEW: usize = 5;

#[derive(Deserialize)]
struct Usage {
    unreadable_accounts: BTreeMap<String, String>,
    accounts: Vec<Space>,
    buckets: Vec<Space>,
    omitted_buckets: u64,
}

/// Of an account or a bucket.
#[derive(Deserialize)]
struct Space {
    account: String,
    #[serde(default)]
    bucket: String,
    objects: u64,
    bytes: u64,
    old_version_bytes: Option<u64>,
    upload_bytes: u64,
    disk_bytes: u64,
}

/// The latest result. Only the user who was allowed to read it gets it again.
#[derive(Default)]
pub struct Cache(Mutex<Option<Cached>>);

struct Cached {
    user: Id,
    stale_at: Instant,
    usage: Arc<Usage>,
}

async fn load(cx: &Context) -> Result<Arc<Usage>> {
    let cache = &cx.app.usage.0;
    let user = &cx.session.user.id;
    let begun = Instant::now();
    let is_valid = |cached: &&Cached| cx.session.is_admin && cached.user == *user && begun < cached.stale_at;
    if let Some(cached) = cache.lock().as_ref().filter(is_valid) {
        return Ok(cached.usage.clone());
    }

    let usage: Arc<Usage> = Arc::new(ask(cx, "kodiak-usage", json!({ "limit": PAGE_SIZE })).await?);
    let stale_at = Instant::now() + MAX_REUSE.min(begun.elapsed() * REUSE_FACTOR);
    *cache.lock() = Some(Cached { user: user.clone(), stale_at, usage: usage.clone() });
    Ok(usage)
}

/// A project's account is shown by the project's name.
pub fn account_cell(cx: &Context, account: &str) -> Cell {
    match account.strip_prefix("AUTH_") {
        _ if cx.key().is_none() && is_own(cx, account) => {
            Cell::Link(Link::new(cx.session.project.name.clone(), PROJECTS.href(cx.project())))
        }
        Some(id) if cx.key().is_none() && id.len() == 32 => Cell::Reference(&PROJECTS, Id(id.to_owned())),
        _ => Cell::code(account),
    }
}

/// Links to the bucket if this login can open it.
pub fn bucket_cell(cx: &Context, account: &str, bucket: &str) -> Cell {
    if is_own(cx, account) {
        Cell::Link(Link::new(bucket, BUCKETS.href(&Id(bucket.to_owned()))))
    } else {
        bucket.to_owned().into()
    }
}

fn is_own(cx: &Context, account: &str) -> bool {
    match cx.key() {
        Some(key) => key.holder.account == account,
        None => cx.public_url(Service::Swift).rsplit('/').next() == Some(account),
    }
}

impl Usage {
    /// The bar shows the share of all that is stored.
    fn on_disk(&self, space: &Space) -> Cell {
        let total: u64 = self.accounts.iter().map(|account| account.disk_bytes).sum();
        Cell::Meter(Meter::new(t("On disk"), space.disk_bytes, total.max(1) as i64, bytes).into_share())
    }

    fn figures(&self, space: &Space) -> [Cell; 5] {
        let unless_zero = |size: u64| Cell::from((size > 0).then(|| bytes(size)));
        [
            count(space.objects).into(),
            bytes(space.bytes).into(),
            space.old_version_bytes.map_or_else(|| String::from(t("Unknown")).into(), unless_zero),
            unless_zero(space.upload_bytes),
            self.on_disk(space),
        ]
    }

    fn warnings(&self) -> Vec<Html> {
        let describe = |(account, why): (&String, &String)| {
            warning(
                t("The figures lack an account that could not be read: {}")
                    .with(format!("{account} ({why})")),
            )
        };
        self.unreadable_accounts.iter().map(describe).collect()
    }
}

const FIGURES: [Text; 5] =
    [t("Objects"), t("Size"), t("Old versions"), t("Unfinished uploads"), t("On disk")];

fn names(cx: &Context, bucket: &Space) -> [Cell; 2] {
    [bucket_cell(cx, &bucket.account, &bucket.bucket), account_cell(cx, &bucket.account)]
}

pub async fn blocks(cx: &Context) -> Result<Vec<Html>> {
    let usage = load(cx).await?;

    let rows =
        usage.buckets.iter().map(|it| Row::new("", names(cx, it).into_iter().chain(usage.figures(it))));
    let columns = [t("Bucket"), t("Account")].into_iter().chain(FIGURES);
    let mut buckets = Table::new(t("Largest buckets"), columns).section([]).rows(rows);

    let row = |it: &Space| Row::new("", [account_cell(cx, &it.account)].into_iter().chain(usage.figures(it)));
    let rows = usage.accounts.iter().take(PAGE_SIZE).map(row);
    let columns = [t("Account")].into_iter().chain(FIGURES);
    let mut accounts = Table::new(t("Largest accounts"), columns).section([]).rows(rows);
    resolve(cx, buckets.cells().into_iter().chain(accounts.cells()).collect()).await;

    let mut text: String =
        t("On disk includes replicas and parity. Accounts that start with a dot are Kodiak's own, and .kodiak holds images, volumes and backups.")
            .into();
    if usage.omitted_buckets > 0 {
        text += " ";
        text += &t("The command kodiak usage also lists the {} smaller buckets.")
            .with(count(usage.omitted_buckets));
    }

    let mut blocks = usage.warnings();
    blocks.extend([Html::of(&buckets), Html::of(&accounts), Html::of(&Notice { tone: Tone::Neutral, text })]);
    Ok(blocks)
}

/// The overview's section.
pub async fn largest(cx: &Context) -> Result<Vec<Html>> {
    let usage = load(cx).await?;
    let row = |it: &Space| {
        Row::new("", names(cx, it).into_iter().chain([bytes(it.bytes).into(), usage.on_disk(it)]))
    };
    let rows = usage.buckets.iter().take(ON_OVERVIEW).map(row);
    let columns = [t("Bucket"), t("Account"), t("Size"), t("On disk")];
    let mut table = Table::new(t("Largest buckets"), columns).section([]).rows(rows);
    table.more = Some(Link::new(t("Show all"), "/activity"));
    resolve(cx, table.cells()).await;

    let mut blocks = usage.warnings();
    blocks.push(Html::of(&table));
    Ok(blocks)
}
