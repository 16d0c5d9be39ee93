//! Where the database, the routers and the shared address are, in one form for all three.

use super::{Failover, Part, Verdict, database, singleton};
use crate::health::Health;

pub(crate) struct Placed {
    /// `database`, `routers` or `address`.
    pub name: &'static str,
    pub health: Health,
    pub active: Option<String>,
    pub standbys: Vec<String>,
    /// The nodes with a copy of the database, whatever their state.
    pub members: Vec<String>,
}

fn health(verdict: &Verdict, active: Option<&String>) -> Health {
    match Health::of(&verdict.findings) {
        _ if active.is_none() => Health::Critical,
        // A node that is down has a finding of its own, so the part has none for its lost standby.
        Health::Healthy if !verdict.needs.is_empty() => Health::Unprotected,
        health => health,
    }
}

fn of_database(Part { roles, verdict }: &Part<database::Roles>) -> Placed {
    Placed {
        name: "database",
        health: health(verdict, roles.primary.as_ref()),
        active: roles.primary.clone(),
        // As in the line of the status.
        standbys: if roles.managed { roles.synchronous.clone() } else { roles.standbys.clone() },
        members: roles.members.clone(),
    }
}

fn of_singleton(name: &'static str, Part { roles, verdict }: &Part<singleton::Roles>) -> Placed {
    Placed {
        name,
        health: health(verdict, roles.active.as_ref()),
        active: roles.active.clone(),
        standbys: roles.standbys.clone(),
        members: Vec::new(),
    }
}

impl Failover {
    pub fn placed(&self) -> Vec<Placed> {
        let database = self.database.as_ref().map(of_database);
        let routers = self.routers.as_ref().map(|part| of_singleton("routers", part));
        let address = self.address.as_ref().map(|part| of_singleton("address", part));
        [database, routers, address].into_iter().flatten().collect()
    }
}
