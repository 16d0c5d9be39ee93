//! The api role: routes, request bodies and views.

#[macro_use]
mod view;

mod aggregates;
pub mod call;
mod certificates;
mod discovery;
mod fields;
mod flavors;
mod floating_ips;
mod groups;
mod hypervisors;
mod images;
mod keypairs;
mod machines;
mod migrations;
mod quotas;
mod security_groups;
mod servers;
mod services;
pub mod unseen;
mod usage;
pub mod versions;

use kodiak_service::Routes;

use crate::Compute;

pub use servers::action_rules;

pub fn routes() -> Routes<Compute> {
    discovery::routes()
        .and(servers::routes())
        .and(aggregates::routes())
        .and(certificates::routes())
        .and(flavors::routes())
        .and(floating_ips::routes())
        .and(groups::routes())
        .and(hypervisors::routes())
        .and(images::routes())
        .and(keypairs::routes())
        .and(machines::routes())
        .and(migrations::routes())
        .and(quotas::routes())
        .and(security_groups::routes())
        .and(services::routes())
        .and(usage::routes())
}
