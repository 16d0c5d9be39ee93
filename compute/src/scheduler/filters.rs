//! The choice of a host, as a pure function.

use std::borrow::Borrow;

use crate::model::Metadata;
use crate::model::guest::{Capability, Inventory};
use crate::model::host::{HostState, Resources, ZONE_KEY};
use crate::model::project::{GroupPolicy, ServerGroup};

/// The prefix of flavor extra specs that must match the metadata of an aggregate.
const AGGREGATE_SPEC: &str = "aggregate_instance_extra_specs:";
/// How many hosts an explanation names for each filter.
const NAMED_HOSTS: usize = 5;

/// What a server needs of its host.
#[derive(Clone, Default)]
pub struct Request {
    pub project: String,
    /// What the host must have free.
    pub more: Resources,
    /// The size of the guest, which cannot exceed the host's hardware however far that is overcommitted.
    pub whole: Resources,
    pub zone: Option<String>,
    pub host: Option<String>,
    pub excluded: Vec<String>,
    /// The inventory of the host that the guest's disks or memory come from.
    pub source: Option<Inventory>,
    pub capabilities: Vec<Capability>,
    pub hardware_version: u32,
    pub needs_tpm: bool,
    pub needs_lan: bool,
    pub has_fixed_data_disks: bool,
    pub extra_specs: Metadata,
    pub same_hosts: Vec<String>,
    pub different_hosts: Vec<String>,
    pub group: Option<ServerGroup>,
    /// The host of each other member of the group.
    pub member_hosts: Vec<String>,
}

impl Request {
    fn members_on(&self, name: &str) -> i64 {
        self.member_hosts.iter().map(|host| i64::from(host == name)).sum()
    }

    /// Whether a soft group policy draws the server to the other members (1) or away from them (-1).
    pub fn attraction(&self) -> i64 {
        match self.group.as_ref().map(|group| group.policy) {
            Some(GroupPolicy::SoftAffinity) => 1,
            Some(GroupPolicy::SoftAntiAffinity) => -1,
            _ => 0,
        }
    }

    /// Whether only the hosts of the group's members or of the `same_host` hint can pass.
    pub fn is_confined(&self) -> bool {
        let has_affinity = self.group.as_ref().is_some_and(|group| group.policy == GroupPolicy::Affinity);
        !self.same_hosts.is_empty() || has_affinity && !self.member_hosts.is_empty()
    }

    /// Whether a host passes every filter. Those for free resources come last in the list, and reject most hosts.
    pub fn passes(&self, state: &HostState) -> bool {
        FILTERS.iter().rev().all(|filter| (filter.passes)(self, state))
    }

    /// Of the hosts that pass, the last with the highest weight is chosen.
    pub fn weight(&self, state: &HostState) -> impl Ord + use<> {
        let group = self.attraction() * self.members_on(&state.host.name);
        (state.host.connected, group, state.free().memory_mib)
    }

    /// Whether a host is worth loading, judged by its name and aggregates alone. [`choose`] still decides.
    pub fn favours(&self, name: &str, default_zone: &str, aggregates: &[&Metadata]) -> bool {
        let zone = aggregates.iter().find_map(|it| it.get(ZONE_KEY)).map_or(default_zone, String::as_str);
        let is_in = |hosts: &[String]| hosts.iter().any(|host| host == name);
        self.zone.iter().all(|wanted| wanted == zone)
            && admits_project(self, aggregates)
            && has_extra_specs(self, aggregates)
            && (self.same_hosts.is_empty() || is_in(&self.same_hosts))
            && !is_in(&self.different_hosts)
            && !is_in(&self.excluded)
            && suits_group(self, name)
            && self.attraction() * self.members_on(name) >= 0
    }
}

struct Filter {
    name: &'static str,
    passes: fn(&Request, &HostState) -> bool,
}

const FILTERS: &[Filter] = &[
    Filter { name: "requested host", passes: |want, it| want.host.iter().all(|host| *host == it.host.name) },
    Filter { name: "excluded hosts", passes: |want, it| !want.excluded.contains(&it.host.name) },
    Filter { name: "service up and enabled", passes: |_, it| it.service.is_up() && !it.service.disabled },
    Filter { name: "availability zone", passes: |want, it| want.zone.iter().all(|zone| zone == it.zone()) },
    Filter { name: "aggregate projects", passes: |want, it| admits_project(want, &it.aggregates) },
    Filter { name: "aggregate extra specs", passes: |want, it| has_extra_specs(want, &it.aggregates) },
    Filter {
        name: "same_host hint",
        passes: |want, it| want.same_hosts.is_empty() || want.same_hosts.contains(&it.host.name),
    },
    Filter { name: "different_host hint", passes: |want, it| !want.different_hosts.contains(&it.host.name) },
    Filter { name: "server group", passes: |want, it| suits_group(want, &it.host.name) },
    Filter { name: "hypervisor type", passes: matches_source },
    Filter {
        name: "hypervisor capabilities",
        passes: |want, it| want.capabilities.iter().all(|needed| it.host.inventory.supports(*needed)),
    },
    Filter {
        name: "hardware version",
        passes: |want, it| want.hardware_version <= it.host.inventory.hardware_version,
    },
    Filter { name: "swtpm installed", passes: |want, it| !want.needs_tpm || it.host.inventory.has_tpm },
    Filter { name: "attached to the LAN", passes: |want, it| !want.needs_lan || it.host.inventory.has_lan },
    Filter {
        name: "release with hw_fixed_disks",
        passes: |want, it| !want.has_fixed_data_disks || it.host.inventory.has_disk_options,
    },
    Filter {
        name: "free vCPUs",
        passes: |want, it| {
            fits(want.more.vcpus, it.free().vcpus) && want.whole.vcpus <= it.host.inventory.vcpus
        },
    },
    Filter {
        name: "free memory",
        passes: |want, it| {
            fits(want.more.memory_mib, it.free().memory_mib)
                && want.whole.memory_mib <= it.host.inventory.memory_mib
        },
    },
    Filter { name: "free disk", passes: |want, it| fits(want.more.disk_gib, it.free().disk_gib) },
];

fn fits(more: i64, free: i64) -> bool {
    more <= 0 || more <= free
}

fn listed(values: &str) -> impl Iterator<Item = &str> {
    values.split(',').map(str::trim)
}

fn matches_source(request: &Request, state: &HostState) -> bool {
    let target = &state.host.inventory;
    request.source.iter().all(|source| {
        source.hypervisor_type == target.hypervisor_type && source.architecture == target.architecture
    })
}

fn admits_project<M: Borrow<Metadata>>(request: &Request, aggregates: &[M]) -> bool {
    let keys = aggregates.iter().flat_map(M::borrow).filter(|(key, _)| key.starts_with("filter_tenant_id"));
    let projects: Vec<&str> = keys.flat_map(|(_, projects)| listed(projects)).collect();
    projects.is_empty() || projects.contains(&&*request.project)
}

fn has_extra_specs<M: Borrow<Metadata>>(request: &Request, aggregates: &[M]) -> bool {
    request.extra_specs.iter().all(|(key, wanted)| {
        let Some(key) = key.strip_prefix(AGGREGATE_SPEC) else { return true };
        let values = aggregates.iter().filter_map(|metadata| M::borrow(metadata).get(key));
        values.flat_map(|values| listed(values)).any(|value| value == wanted)
    })
}

fn suits_group(request: &Request, host: &str) -> bool {
    let Some(group) = &request.group else { return true };
    match group.policy {
        GroupPolicy::Affinity => request.member_hosts.is_empty() || request.members_on(host) > 0,
        GroupPolicy::AntiAffinity => request.members_on(host) < group.max_per_host.unwrap_or(1),
        GroupPolicy::SoftAffinity | GroupPolicy::SoftAntiAffinity => true,
    }
}

/// The best host: connected, then best for a soft group policy, then with the most free memory. The error says what
/// each filter removed.
pub fn choose<'a>(request: &Request, hosts: &'a [HostState]) -> Result<&'a HostState, String> {
    let mut remaining: Vec<&HostState> = hosts.iter().collect();
    let mut explanation = String::from("No valid host was found.");
    for filter in FILTERS {
        let removed: Vec<&HostState> =
            remaining.extract_if(.., |state| !(filter.passes)(request, state)).collect();
        if !removed.is_empty() {
            explanation += &format!(" The filter \"{}\" removed {}.", filter.name, names(&removed));
        }
    }
    remaining.into_iter().max_by_key(|state| request.weight(state)).ok_or(explanation)
}

fn names(hosts: &[&HostState]) -> String {
    let named: Vec<&str> = hosts.iter().take(NAMED_HOSTS).map(|state| &*state.host.name).collect();
    match hosts.len() - named.len() {
        0 => named.join(", "),
        others => format!("{} and {others} more", named.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use kodiak_service::clock::Timestamp;
    use kodiak_service::db::Stored;

    use super::*;
    use crate::model::host::{Host, Role, Service};

    fn host(name: &str, used_memory_mib: i64) -> HostState {
        let now = Timestamp::now();
        let host = Host {
            id: name.into(),
            number: 1,
            name: name.into(),
            default_zone: "nova".into(),
            inventory: Stored(Inventory { vcpus: 2, memory_mib: 1024, ..Inventory::default() }),
            capacity_vcpus: 8,
            capacity_memory_mib: 1024,
            capacity_disk_gib: 10,
            used_vcpus: 0,
            used_memory_mib,
            used_disk_gib: 0,
            servers: 0,
            started_at: now,
            connected: true,
            address: None,
        };
        let service = Service {
            id: name.into(),
            number: 1,
            host: name.into(),
            role: Role::Compute,
            node: None,
            disabled: false,
            disabled_reason: None,
            forced_down: false,
            updated_at: now,
        };
        HostState { host, service, aggregates: Vec::new() }
    }

    fn chosen(request: &Request, hosts: &[HostState]) -> String {
        choose(request, hosts).map_or_else(|why| why, |state| state.host.name.clone())
    }

    #[test]
    fn a_refusal_says_which_filter_removed_which_hosts() {
        let mut hosts = [host("a", 0), host("b", 600), host("c", 1000)];
        hosts[0].service.disabled = true;
        let more = Resources { vcpus: 1, memory_mib: 512, disk_gib: 1 };
        assert_eq!(
            chosen(&Request { more, whole: more, ..Request::default() }, &hosts),
            "No valid host was found. The filter \"service up and enabled\" removed a. \
             The filter \"free memory\" removed b, c."
        );
    }

    #[test]
    fn group_policies_outweigh_free_memory() {
        let hosts = [host("empty", 0), host("busy", 512)];
        let with = |policy, member: &str| {
            let (id, project_id, user_id, name) = ("g".into(), "p".into(), "u".into(), "g".into());
            let created_at = Timestamp(0);
            let group = ServerGroup { id, project_id, user_id, name, policy, max_per_host: None, created_at };
            chosen(
                &Request { group: Some(group), member_hosts: vec![member.into()], ..Request::default() },
                &hosts,
            )
        };
        assert_eq!(chosen(&Request::default(), &hosts), "empty");
        assert_eq!(with(GroupPolicy::Affinity, "busy"), "busy");
        assert_eq!(with(GroupPolicy::SoftAffinity, "busy"), "busy");
        assert_eq!(with(GroupPolicy::AntiAffinity, "empty"), "busy");
        assert_eq!(with(GroupPolicy::SoftAntiAffinity, "empty"), "busy");
    }

    #[test]
    fn a_host_without_a_session_is_the_last_choice() {
        let mut hosts = [host("away", 0), host("busy", 512)];
        hosts[0].host.connected = false;
        assert_eq!(chosen(&Request::default(), &hosts), "busy");
        assert_eq!(chosen(&Request { excluded: vec!["busy".into()], ..Request::default() }, &hosts), "away");
    }

    #[test]
    fn a_move_needs_the_same_hypervisor_and_the_capability() {
        let mut hosts = [host("other", 0), host("limited", 0), host("busy", 512)];
        hosts[0].host.inventory.hypervisor_type = "Xen".into();
        hosts[1].host.inventory.unsupported = vec![Capability::LiveMigration];
        let (source, capabilities) = (Some(Inventory::default()), vec![Capability::LiveMigration]);
        assert_eq!(chosen(&Request { source, capabilities, ..Request::default() }, &hosts), "busy");
    }

    #[test]
    fn data_disks_on_sata_need_an_upgraded_host() {
        let mut hosts = [host("old", 0), host("busy", 512)];
        hosts[1].host.inventory.has_disk_options = true;
        assert_eq!(chosen(&Request { has_fixed_data_disks: true, ..Request::default() }, &hosts), "busy");
    }

    #[test]
    fn a_server_on_the_lan_needs_an_attached_host() {
        let mut hosts = [host("detached", 0), host("busy", 512)];
        hosts[1].host.inventory.has_lan = true;
        let request = Request { needs_lan: true, ..Request::default() };
        assert_eq!(chosen(&request, &hosts), "busy");
        assert_eq!(
            chosen(&request, &hosts[..1]),
            "No valid host was found. The filter \"attached to the LAN\" removed detached."
        );
    }

    #[test]
    fn aggregates_select_by_zone_extra_spec_and_project() {
        let mut hosts = [host("plain", 0), host("special", 512)];
        let metadata = [("availability_zone", "east"), ("ssd", "true"), ("filter_tenant_id", "p, q")];
        hosts[1].aggregates.push(metadata.map(|(key, value)| (key.into(), value.into())).into());
        let of = |project: &str| Request { project: project.into(), ..Request::default() };
        let extra_specs = [(format!("{AGGREGATE_SPEC}ssd"), "true".into())].into();
        assert_eq!(chosen(&Request { extra_specs, ..of("p") }, &hosts), "special");
        assert_eq!(chosen(&Request { zone: Some("east".into()), ..of("q") }, &hosts), "special");
        let refused = chosen(&Request { zone: Some("east".into()), ..of("other") }, &hosts);
        assert!(refused.contains("\"aggregate projects\" removed special"), "{refused}");
    }
}
