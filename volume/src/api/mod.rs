//! The HTTP side: one file a resource, with its routes and what its bodies look like.

mod actions;
mod attachments;
mod backups;
pub mod call;
mod consistency;
mod dictionary;
mod discovery;
mod encryption;
mod fields;
mod filters;
mod group_types;
mod groups;
mod hints;
mod listing;
mod logs;
mod manage;
mod messages;
mod metadata;
mod operation;
pub mod protection;
mod quotas;
mod schedules;
pub mod service_token;
mod snapshots;
mod specs;
mod transfers;
mod types;
pub mod unseen;
mod volumes;

use kodiak_service::Routes;

use crate::Volumes;

/// Everything that is served.
pub fn routes() -> Routes<Volumes> {
    discovery::routes()
        .and(volumes::routes())
        .and(actions::routes())
        .and(protection::routes())
        .and(metadata::routes())
        .and(snapshots::routes())
        .and(attachments::routes())
        .and(backups::routes())
        .and(transfers::routes())
        .and(types::routes())
        .and(specs::routes())
        .and(encryption::routes())
        .and(group_types::routes())
        .and(groups::routes())
        .and(consistency::routes())
        .and(manage::routes())
        .and(messages::routes())
        .and(quotas::routes())
        .and(schedules::routes())
        .and(operation::routes())
        .and(logs::routes())
        .and(operation::cleanup_routes())
}

/// Rules of actions, which only bodies name.
pub fn actions() -> impl Iterator<Item = &'static str> {
    let of_volumes = actions::ACTIONS.iter().map(|(_, _, rule)| *rule);
    let of_snapshots = snapshots::ACTIONS.iter().map(|(_, rule)| *rule);
    let of_groups = ["group:delete", "group:reset_status", "group:reset_group_snapshot_status"];
    let of_backups = backups::ACTIONS.iter().map(|(_, rule)| *rule);
    let of_volumes = of_volumes.chain(actions::OF_USED);
    of_volumes.chain(of_snapshots).chain(of_backups).chain(of_groups)
}
