//! The sidebar.

use crate::api::Service;
use crate::context::Context;
use crate::i18n::{Text, t};
use crate::pages::*;
use crate::resource::Kind;
use crate::ui::Link;

pub struct Section {
    pub title: Option<Text>,
    pub links: Vec<Link>,
}

/// The sections that the user can use. Services that are not running are left out.
pub fn sections(cx: &Context) -> Vec<Section> {
    let path = if cx.key().is_some() && &*cx.path == "/" { "/buckets" } else { &*cx.path };
    let page = |service, label: Text, slug: &str, icon| {
        let is_current = path.split('/').nth(1) == Some(slug);
        cx.has(service).then(|| Link::new(label, format!("/{slug}")).icon(icon).current(is_current))
    };
    let of = |kind: &Kind| page(kind.service, kind.title, kind.slug, kind.icon);
    let of_store = |kind: &Kind| match cx.key() {
        Some(_) => page(Service::S3, kind.title, kind.slug, kind.icon),
        None => of(kind),
    };
    let section =
        |title, links: Vec<Option<Link>>| Section { title, links: links.into_iter().flatten().collect() };
    let overview = match cx.key() {
        Some(_) => {
            page(Service::Admin, t("Overview"), "overview", "overview").filter(|_| cx.session.is_admin)
        }
        None => page(Service::Identity, t("Overview"), "", "overview"),
    };
    let machines = page(Service::Admin, t("Machines"), "machines", "machine").filter(|_| cx.session.is_admin);
    let mut sections = vec![
        section(None, vec![overview, machines]),
        section(
            Some(t("Compute")),
            vec![of(&servers::SERVERS), of(&images::IMAGES), of(&keypairs::KEYPAIRS)],
        ),
        section(
            Some(t("Storage")),
            vec![
                of_store(&buckets::BUCKETS),
                of(&volumes::VOLUMES),
                of(&backups::SNAPSHOTS),
                of(&backups::BACKUPS),
            ],
        ),
        section(
            Some(t("Network")),
            vec![
                page(Service::Neutron, t("Topology"), "topology", "topology"),
                of(&networks::NETWORKS),
                of(&routers::ROUTERS),
                of(&floating_ips::FLOATING_IPS),
                of(&security_groups::SECURITY_GROUPS),
            ],
        ),
        section(
            Some(t("Access")),
            vec![
                of_store(&access::S3_KEYS).filter(|_| cx.key().is_none() || cx.may_manage()),
                of(&access::CREDENTIALS),
                page(Service::S3, t("Audit trail"), "audit", "file").filter(|_| cx.may_manage()),
                page(Service::Identity, t("Account"), "account", "user"),
            ],
        ),
    ];
    if cx.session.is_admin {
        sections.push(section(
            Some(t("Administration")),
            vec![
                page(Service::Admin, t("Health"), "health", "health"),
                page(Service::S3, t("Activity"), "activity", "activity"),
                of(&projects::PROJECTS),
                of(&users::USERS),
                of(&groups::GROUPS),
                of(&groups::ROLES),
                of(&flavors::FLAVORS),
            ],
        ));
    }
    sections.retain(|section| !section.links.is_empty());
    sections
}
