//! Predicts where recovery would place the servers of a failed host. It changes nothing.
//!
//! It runs the scheduler's own filters and weights over a copy of the hosts. The scheduler is greedy, so the caller
//! passes the servers in the order in which recovery takes them.

use std::cell::Cell;
use std::collections::{BTreeSet, HashMap};

use kodiak_service::db::{Connection, Select, rows};
use kodiak_service::{Result, values};

use super::filters::{Request, choose};
use super::own_needs;
use crate::model::GroupId;
use crate::model::guest::ServerId;
use crate::model::host::{HostState, Resources};
use crate::model::project::ServerGroup;
use crate::model::server::Server;
use crate::store;

const GROUPS_PER_QUERY: usize = 500;

/// What an evacuation needs to know of a server.
pub struct Evacuee {
    pub id: ServerId,
    pub host: String,
    /// Without the parts that depend on other servers.
    needs: Request,
    group: Option<GroupId>,
    same_host: Vec<ServerId>,
    different_host: Vec<ServerId>,
}

impl Evacuee {
    /// `None` for a server without a host.
    pub fn of(mut server: Server) -> Option<Evacuee> {
        // An evacuation abandons a resize.
        server.details.resize = None;
        let mut needs = own_needs(&server);
        needs.more = needs.whole;

        let placement = server.details.0.placement;
        Some(Evacuee {
            id: server.id,
            host: server.host?,
            needs,
            group: server.group_id,
            same_host: placement.same_host,
            different_host: placement.different_host,
        })
    }

    fn depends_on_others(&self) -> bool {
        self.group.is_some() || !self.same_host.is_empty() || !self.different_host.is_empty()
    }
}

#[derive(Clone)]
struct Location {
    host: String,
    /// The second host of a server that is moving.
    other_host: Option<String>,
}

/// An evacuation that can be undone.
struct Placed {
    server: ServerId,
    before: Option<Location>,
    target: usize,
    resources: Resources,
}

/// The hosts and the servers' locations, as they would be after the evacuations so far.
#[derive(Default)]
pub struct Forecast {
    hosts: Vec<HostState>,
    index: HashMap<String, usize>,
    /// The free memory and the index of each host that takes servers. The scheduler prefers the last.
    targets: BTreeSet<(i64, usize)>,
    locations: HashMap<ServerId, Location>,
    groups: HashMap<GroupId, ServerGroup>,
    members: HashMap<GroupId, Vec<ServerId>>,
    placed: Vec<Placed>,
    examined_hosts: Cell<usize>,
}

/// The scheduler's last choice is a host without a session, but an evacuation would wait for it.
fn takes_servers(state: &HostState) -> bool {
    state.host.connected && state.service.is_up() && !state.service.disabled
}

impl Forecast {
    /// Reads what the evacuations of these servers depend on.
    pub async fn load(db: &mut Connection, evacuees: &[&Evacuee]) -> Result<Forecast> {
        let mut forecast = Forecast::new(store::hosts::states(db).await?);
        if evacuees.iter().any(|evacuee| evacuee.depends_on_others()) {
            forecast.load_locations(db).await?;
        }

        let groups: BTreeSet<&str> = evacuees.iter().filter_map(|it| it.group.as_deref()).collect();
        for ids in Vec::from_iter(groups).chunks(GROUPS_PER_QUERY) {
            let groups = Select::<ServerGroup>::new().one_of("id", ids).all(db).await?;
            forecast.groups.extend(groups.into_iter().map(|group| (group.id.clone(), group)));
        }
        Ok(forecast)
    }

    fn new(hosts: Vec<HostState>) -> Forecast {
        let numbered = || hosts.iter().enumerate();
        let index = numbered().map(|(index, state)| (state.host.name.clone(), index)).collect();
        let targets = numbered().filter(|(_, state)| takes_servers(state));
        let targets = targets.map(|(index, state)| (state.free().memory_mib, index)).collect();
        Forecast { hosts, index, targets, ..Forecast::default() }
    }

    async fn load_locations(&mut self, db: &mut Connection) -> Result<()> {
        let sql = "SELECT id, group_id, host, other_host FROM compute_servers WHERE deleted = 0 AND host IS NOT NULL";
        for row in rows(db, sql, values![]).await? {
            let id: ServerId = row.get("id")?;
            if let Some(group) = row.get::<Option<GroupId>>("group_id")? {
                self.members.entry(group).or_default().push(id.clone());
            }
            self.locations
                .insert(id, Location { host: row.get("host")?, other_host: row.get("other_host")? });
        }
        Ok(())
    }

    pub fn hosts(&self) -> &[HostState] {
        &self.hosts
    }

    /// How often the evacuations so far have put a host through the filters.
    pub fn examined_hosts(&self) -> usize {
        self.examined_hosts.get()
    }

    /// Claims the host that the scheduler would choose, and returns its name.
    pub fn evacuate(&mut self, evacuee: &Evacuee) -> Option<&str> {
        let target = self.best(&self.request(evacuee))?;
        let resources = evacuee.needs.whole;
        self.count(target, resources, 1);

        let host = &self.hosts[target].host.name;
        let location = Location { host: host.clone(), other_host: None };
        let before = self.locations.insert(evacuee.id.clone(), location);
        self.placed.push(Placed { server: evacuee.id.clone(), before, target, resources });
        Some(host)
    }

    /// Why [`Forecast::evacuate`] finds no host. It looks at every host.
    pub fn explain(&self, evacuee: &Evacuee) -> String {
        match choose(&self.request(evacuee), &self.hosts) {
            Ok(state) => format!("The only valid host, {}, is not connected.", state.host.name),
            Err(explanation) => explanation,
        }
    }

    /// Makes the evacuations so far permanent.
    pub fn keep(&mut self) {
        self.placed.clear();
    }

    /// Undoes the evacuations since the last [`Forecast::keep`].
    pub fn undo(&mut self) {
        while let Some(Placed { server, before, target, resources }) = self.placed.pop() {
            self.count(target, resources, -1);
            match before {
                Some(location) => self.locations.insert(server, location),
                None => self.locations.remove(&server),
            };
        }
    }

    fn count(&mut self, target: usize, resources: Resources, sign: i64) {
        let state = &mut self.hosts[target];
        self.targets.remove(&(state.free().memory_mib, target));
        state.host.used_vcpus += sign * resources.vcpus;
        state.host.used_memory_mib += sign * resources.memory_mib;
        state.host.used_disk_gib += sign * resources.disk_gib;
        self.targets.insert((state.free().memory_mib, target));
    }

    /// The request that [`super::find_host`] builds for an evacuation.
    fn request(&self, evacuee: &Evacuee) -> Request {
        let is_elsewhere = |host: &&String| **host != evacuee.host;
        let hosts_of = |ids: &[ServerId]| {
            let hosts = ids.iter().filter_map(|id| self.locations.get(id)).map(|it| &it.host);
            hosts.filter(is_elsewhere).cloned().collect()
        };

        let members = evacuee.group.iter().filter_map(|group| self.members.get(group)).flatten();
        let members = members.filter(|id| **id != evacuee.id).filter_map(|id| self.locations.get(id));
        let member_hosts = members.flat_map(|it| std::iter::once(&it.host).chain(&it.other_host));
        Request {
            excluded: vec![evacuee.host.clone()],
            same_hosts: hosts_of(&evacuee.same_host),
            different_hosts: hosts_of(&evacuee.different_host),
            group: evacuee.group.as_ref().and_then(|id| self.groups.get(id)).cloned(),
            member_hosts: member_hosts.filter(is_elsewhere).cloned().collect(),
            ..evacuee.needs.clone()
        }
    }

    /// Decides as [`choose`] does. Among the hosts without a member of the group, only the first that passes can win.
    fn best(&self, request: &Request) -> Option<usize> {
        let passes = |index: &usize| {
            self.examined_hosts.update(|count| count + 1);
            request.passes(&self.hosts[*index])
        };
        let named = request.member_hosts.iter().chain(&request.same_hosts);
        let named = named.filter_map(|name| self.index.get(name).copied());
        let named: BTreeSet<usize> = named.filter(|index| takes_servers(&self.hosts[*index])).collect();

        let roomy = self.targets.range((request.more.memory_mib, 0)..).rev().map(|(_, index)| *index);
        let mut others = roomy.filter(|index| !named.contains(index));
        let other = if request.is_confined() { None } else { others.find(passes) };

        let candidates = named.iter().copied().filter(passes).chain(other);
        candidates.max_by_key(|index| (request.weight(&self.hosts[*index]), *index))
    }
}
