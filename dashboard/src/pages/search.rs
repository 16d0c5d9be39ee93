//! Ctrl+K: finds pages, resources and objects.

use askama::Template;
use futures_util::future::join_all;
use serde_json::Value;

use super::KINDS;
use super::access::{S3_KEYS, limited_keys};
use super::object_listing::Listing;
use crate::api::Id;
use crate::context::Context;
use crate::i18n::{Text, t};
use crate::navigation::sections;
use crate::resource::{Kind, View};
use crate::ui::{Html, Link};

const MAX_PER_KIND: usize = 8;

#[derive(Template)]
#[template(path = "search.html")]
struct Results {
    found: Vec<(Link, Text)>,
}

pub async fn results(cx: Context) -> Html {
    let text = cx.param("q").trim();
    let wanted = text.to_lowercase();
    let mut pages: Vec<Link> = sections(&cx).into_iter().flat_map(|section| section.links).collect();
    pages.push(Link::new(t("Manual"), "/manual").icon("file"));
    let is_listed = |kind: &Kind| match kind.slug {
        "subnets" => true,
        "hypervisors" => cx.session.is_admin,
        _ => pages.iter().any(|page| page.href == kind.crumb().href),
    };
    let kinds = KINDS.iter().filter(|kind| !text.is_empty() && is_listed(kind));
    let searches: Vec<_> = kinds.map(|kind| resources(&cx, kind, text)).collect();
    let (resources, objects, keys) =
        tokio::join!(join_all(searches), objects(&cx, text), limited_keys::names(&cx));
    let keys = keys
        .into_iter()
        .filter(|name| !text.is_empty() && name.to_lowercase().contains(&wanted))
        .take(MAX_PER_KIND);
    let keys = keys.map(|name| (Link::new(name, S3_KEYS.crumb().href).icon(S3_KEYS.icon), S3_KEYS.title));
    pages.retain(|page| page.label.to_lowercase().contains(&wanted));
    let pages = pages.into_iter().map(|page| (page, t("Page")));
    let mut found: Vec<_> = pages.chain(resources.into_iter().flatten()).chain(objects).chain(keys).collect();
    found.sort_by_key(|(link, _)| rank(&link.label, &wanted));
    Html::of(&Results { found })
}

/// Exact matches come first, then prefixes.
fn rank(name: &str, wanted: &str) -> (bool, bool) {
    let name = name.to_lowercase();
    (name != wanted, !name.starts_with(wanted))
}

/// Some APIs match only whole names, so the first entries of the list are searched too.
async fn resources(cx: &Context, kind: &Kind, text: &str) -> Vec<(Link, Text)> {
    let (wanted, id) = (text.to_lowercase(), Id(text.to_owned()));
    let filtered = async { kind.all::<Value>(cx, &[(kind.search?, text)]).await.ok() };
    let by_id = async {
        if text.len() >= 32 && !kind.many.is_empty() { kind.view_of(cx, &id).await.ok() } else { None }
    };
    let (first, filtered, by_id) = tokio::join!(kind.all::<Value>(cx, &[]), filtered, by_id);
    let values = first.into_iter().chain(filtered).flatten();
    let mut views: Vec<View> = values
        .flat_map(kind.view)
        .filter(|view| view.name.to_lowercase().contains(&wanted))
        .chain(by_id)
        .collect();
    views.sort_by_cached_key(|view| (rank(&view.name, &wanted), view.name.clone(), view.id.0.clone()));
    views.dedup_by(|a, b| a.id == b.id);
    let link = |view: View| (Link::new(view.name, kind.href(&view.id)).icon(kind.icon), kind.title);
    views.into_iter().take(MAX_PER_KIND).map(link).collect()
}

async fn objects(cx: &Context, text: &str) -> Vec<(Link, Text)> {
    let Some((bucket, prefix)) = text.trim_start_matches("s3://").split_once('/') else { return Vec::new() };
    let bucket = Id(bucket.to_owned());
    let listing = Listing { bucket: &bucket, prefix, with_versions: false };
    let entries = listing.level(cx, "", MAX_PER_KIND).await.unwrap_or_default();
    entries.iter().map(|entry| (entry.link(&bucket, "", ""), t("Objects"))).collect()
}
