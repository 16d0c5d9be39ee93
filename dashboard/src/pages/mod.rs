//! One module for each resource or page.

pub mod access;
pub mod activity;
pub mod archive;
pub mod audit;
pub mod backups;
pub mod batch;
mod batch_forms;
pub(crate) mod bucket_settings;
mod bucket_transfers;
pub mod buckets;
mod chart;
pub mod declared;
pub mod flavors;
pub mod floating_ips;
pub mod groups;
pub mod health;
mod hosts;
pub mod images;
pub mod keypairs;
pub mod launch;
pub mod login;
pub mod machines;
pub mod manual;
pub mod multipart;
pub mod networks;
mod object_actions;
mod object_copy;
mod object_listing;
mod object_protection;
mod object_restore;
pub mod objects;
pub mod overview;
pub mod projects;
mod protection;
mod quotas;
pub mod rewind;
pub mod routers;
mod schedules;
pub mod search;
pub mod security_groups;
mod server_actions;
pub mod servers;
pub mod topology;
pub mod transfer;
mod usage;
pub mod users;
pub mod volumes;

use crate::api::Service;
use crate::context::Context;
use crate::resource::Kind;

pub static KINDS: &[&Kind] = &[
    &access::ACCOUNT,
    &access::CREDENTIALS,
    &access::IAM,
    &access::S3_KEYS,
    &backups::BACKUPS,
    &backups::SNAPSHOTS,
    &bucket_settings::SETTINGS,
    &buckets::BUCKETS,
    &flavors::FLAVORS,
    &floating_ips::FLOATING_IPS,
    &groups::GROUPS,
    &groups::ROLES,
    &health::OPERATIONS,
    &hosts::HYPERVISORS,
    &images::IMAGES,
    &keypairs::KEYPAIRS,
    &launch::LAUNCHES,
    &networks::NETWORKS,
    &networks::SUBNETS,
    &object_actions::OBJECTS,
    &projects::PROJECTS,
    &routers::ROUTERS,
    &security_groups::SECURITY_GROUPS,
    &servers::SERVERS,
    &users::USERS,
    &volumes::VOLUMES,
];

/// A login by key has only the object store's forms.
pub fn has_form(cx: &Context, kind: &Kind) -> bool {
    match kind.slug {
        "buckets" | "bucket-settings" | "objects" | "iam" => true,
        "s3-keys" if cx.param("action") == "delete_limited" => true,
        "operations" if !matches!(cx.param("action"), "retry_job" | "create_checkpoint") => true,
        _ => cx.key().is_none(),
    }
}

/// Whether the services that an action needs, besides its resource's own, are running.
pub fn is_available(cx: &Context, kind: &Kind, action: &str) -> bool {
    match (kind.slug, action) {
        ("images", "launch") | ("volumes", "attach" | "detach" | "launch") => cx.has(Service::Nova),
        ("images", "create_volume") | ("servers", "attach_volume" | "availability") => {
            cx.has(Service::Cinder)
        }
        ("servers", "add_floating_ip") => cx.has(Service::Neutron),
        ("servers", "migrate") => cx.session.is_admin,
        _ => true,
    }
}
