//! Runs a secondary driver. It does not read the change log, so its failures never delay the primary driver.

use std::collections::HashSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use kodiak_service::Result;
use tokio::time::{Instant, sleep};

use super::POLL;
use crate::Networks;
use crate::drivers::Mechanism;
use crate::model::{Key, Segment, Unit};
use crate::store::{self, changes};

/// Gives the driver the networks of one physical network, without their subnets. A network's segment never changes,
/// so only new and deleted networks are applied.
pub async fn serve(service: &Networks, physical: &str, driver: &mut dyn Mechanism) -> Result<Infallible> {
    let period = Duration::from_secs(service.settings.reconcile_every.get().into());
    let (mut next_comparison, mut seen, mut known) = (Instant::now(), None, HashSet::<Key>::new());
    loop {
        let generation = Some(changes::generation(&mut *service.db.read().await?).await?);
        let is_due = Instant::now() >= next_comparison;
        if is_due || generation != seen {
            let networks = store::networks_on(&mut *service.db.read().await?, physical).await?;
            let unit = |network| {
                Unit::Network(Arc::new(Segment { network, subnets: Vec::new() }), Default::default())
            };
            let mut units: Vec<Unit> = networks.into_iter().map(unit).collect();
            let existing: HashSet<Key> = units.iter().map(Unit::key).collect();
            if is_due {
                driver.replace_all(&units).await?;
                next_comparison = Instant::now() + period;
            } else if existing != known {
                units.retain(|unit| !known.contains(&unit.key()));
                let deleted: Vec<Key> = known.difference(&existing).cloned().collect();
                driver.apply(&units, &deleted).await?;
            }
            (seen, known) = (generation, existing);
        }
        sleep(POLL).await;
    }
}
