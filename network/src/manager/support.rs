//! Refuses what the primary driver cannot do, in requests and in the database at startup.

use kodiak_service::db::Write;
use kodiak_service::{Error, Result};

use crate::model::{Feature, Network, Router, SecurityGroup, bad_request};
use crate::store::{self, backend};
use crate::{Driver, Settings};

/// The error for something that the driver lacks.
pub fn unsupported(settings: &Settings, what: impl std::fmt::Display) -> Error {
    let driver = settings.primary();
    bad_request(
        "FeatureNotSupported",
        format!("This cloud's network driver, {driver}, does not support {what}."),
    )
}

/// Refuses a feature that a request uses and the driver lacks.
pub fn require(settings: &Settings, is_used: bool, feature: Feature) -> Result<()> {
    if is_used && !settings.supports(feature) { Err(unsupported(settings, feature)) } else { Ok(()) }
}

/// Records the primary driver, unless the database has resources that these settings would leave without effect.
pub async fn adopt_database(db: &mut Write, settings: &Settings) -> Result<()> {
    let driver = settings.primary();
    // A database without the record is new, or from a version that had only OVN.
    let previous = backend::driver(db).await?.unwrap_or_else(|| Driver::Ovn.to_string());
    if previous != driver.name() {
        let lacks = |feature| !settings.supports(feature);
        let obstacles = [
            ("networks", backend::count::<Network>(db).await?, true),
            ("routers", backend::count::<Router>(db).await?, lacks(Feature::Routers)),
            ("security groups", backend::count::<SecurityGroup>(db).await?, lacks(Feature::SecurityGroups)),
        ];
        let obstacles: Vec<String> = obstacles
            .into_iter()
            .filter(|(_, count, applies)| *applies && *count > 0)
            .map(|(kind, count, _)| format!("{kind}: {count}"))
            .collect();
        if !obstacles.is_empty() {
            return Err(Error::Conflict(format!(
                "Cannot change the network driver from {previous} to {driver}: the database has resources that \
                 {driver} would not implement or enforce ({}). Start with {previous} and delete them first.",
                obstacles.join(", ")
            )));
        }
        backend::forget_agents(db).await?;
    }
    for name in store::physical_networks_in_use(db).await? {
        if !settings.physical_networks.contains_key(&name) {
            return Err(Error::Conflict(format!(
                "The database has networks on the physical network {name}, which is not configured. \
                 Add [network.physical_networks.{name}]."
            )));
        }
    }
    backend::set_driver(db, driver.name()).await
}
