//! The choice of a host, as a pure function.

use crate::model::Metadata;
use crate::model::host::{HostState, Resources};
use crate::model::project::{GroupPolicy, ServerGroup};

/// The prefix of flavor extra specs that must match the metadata of an aggregate.
const AGGREGATE_SPEC: &str = "aggregate_instance_extra_specs:";
/// How many hosts an explanation names for each filter.
const NAMED_HOSTS: usize = 5;

/// What a server needs of its host.
#[derive(Default)]
pub struct Request {
    pub project: String,
    /// What the host must have free.
    pub more: Resources,
    /// The size of the guest, which cannot exceed the host's hardware however far that is overcommitted.
    pub whole: Resources,
    pub zone: Option<String>,
    pub host: Option<String>,
    pub extra_specs: Metadata,
    pub same_hosts: Vec<String>,
    pub different_hosts: Vec<String>,
    pub group: Option<ServerGroup>,
    /// The host of each other member of the group.
    pub member_hosts: Vec<String>,
}

impl Request {
    fn members_on(&self, state: &HostState) -> i64 {
        self.member_hosts.iter().map(|host| i64::from(*host == state.host.name)).sum()
    }
}

struct Filter {
    name: &'static str,
    passes: fn(&Request, &HostState) -> bool,
}

const FILTERS: &[Filter] = &[
    Filter { name: "requested host", passes: |want, it| want.host.iter().all(|host| *host == it.host.name) },
    Filter { name: "service up and enabled", passes: |_, it| it.service.is_up() && !it.service.disabled },
    Filter { name: "availability zone", passes: |want, it| want.zone.iter().all(|zone| zone == it.zone()) },
    Filter { name: "aggregate projects", passes: admits_project },
    Filter { name: "aggregate extra specs", passes: has_extra_specs },
    Filter {
        name: "same_host hint",
        passes: |want, it| want.same_hosts.is_empty() || want.same_hosts.contains(&it.host.name),
    },
    Filter { name: "different_host hint", passes: |want, it| !want.different_hosts.contains(&it.host.name) },
    Filter { name: "server group", passes: suits_group },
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

fn admits_project(request: &Request, state: &HostState) -> bool {
    let keys = state.aggregates.iter().flatten().filter(|(key, _)| key.starts_with("filter_tenant_id"));
    let projects: Vec<&str> = keys.flat_map(|(_, projects)| listed(projects)).collect();
    projects.is_empty() || projects.contains(&&*request.project)
}

fn has_extra_specs(request: &Request, state: &HostState) -> bool {
    request.extra_specs.iter().all(|(key, wanted)| {
        let Some(key) = key.strip_prefix(AGGREGATE_SPEC) else { return true };
        let values = state.aggregates.iter().filter_map(|metadata| metadata.get(key));
        values.flat_map(|values| listed(values)).any(|value| value == wanted)
    })
}

fn suits_group(request: &Request, state: &HostState) -> bool {
    let Some(group) = &request.group else { return true };
    match group.policy {
        GroupPolicy::Affinity => request.member_hosts.is_empty() || request.members_on(state) > 0,
        GroupPolicy::AntiAffinity => request.members_on(state) < group.max_per_host.unwrap_or(1),
        GroupPolicy::SoftAffinity | GroupPolicy::SoftAntiAffinity => true,
    }
}

/// The host that suits a soft group policy best and then has the most free memory. The error says what each filter removed.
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
    let attraction = match request.group.as_ref().map(|group| group.policy) {
        Some(GroupPolicy::SoftAffinity) => 1,
        Some(GroupPolicy::SoftAntiAffinity) => -1,
        _ => 0,
    };
    let weight = |state: &&HostState| (attraction * request.members_on(state), state.free().memory_mib);
    remaining.into_iter().max_by_key(weight).ok_or(explanation)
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
    use crate::model::guest::Inventory;
    use crate::model::host::{Host, Role, Service};

    fn host(name: &str, used_memory_mib: i64) -> HostState {
        let now = Timestamp::now();
        let host = Host {
            id: name.into(),
            number: 1,
            name: name.into(),
            default_zone: "nova".into(),
            inventory: Stored(Inventory { vcpus: 2, memory_mib: 1024, ..Inventory::default() }),
            capacity: Stored(Resources { vcpus: 8, memory_mib: 1024, disk_gib: 10 }),
            used_vcpus: 0,
            used_memory_mib,
            used_disk_gib: 0,
            servers: 0,
            started_at: now,
        };
        let service = Service {
            id: name.into(),
            number: 1,
            host: name.into(),
            role: Role::Compute,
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
