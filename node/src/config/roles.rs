//! The `roles` setting: which parts of the cloud a process runs.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::str::FromStr;

use anyhow::{Context, Result, bail, ensure};
use kodiak_compute::ProcessRole;
use serde::{Deserialize, Serialize};

use crate::config::layers::Layers;
use crate::config::settings::{Settings, services};

/// A part of the cloud that can run in a process of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// The Swift and S3 listener.
    Proxy,
    /// The devices and their background jobs.
    Storage,
    /// The OpenStack APIs and the dashboard.
    Api,
    /// The volume back ends and their jobs.
    Volume,
}

impl Role {
    const ALL: [Role; 4] = [Role::Proxy, Role::Storage, Role::Api, Role::Volume];

    fn name(self) -> &'static str {
        match self {
            Role::Proxy => "proxy",
            Role::Storage => "storage",
            Role::Api => "api",
            Role::Volume => "volume",
        }
    }
}

/// The roles of one process. The default is all of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Roles(BTreeSet<Role>);

impl Default for Roles {
    fn default() -> Roles {
        Roles(Role::ALL.into())
    }
}

impl Roles {
    pub fn has(&self, role: Role) -> bool {
        self.0.contains(&role)
    }

    pub fn is_all(&self) -> bool {
        self.0.len() == Role::ALL.len()
    }

    /// Such a node needs no database credentials, and is given none.
    pub fn is_storage_only(&self) -> bool {
        self.0.iter().eq(&[Role::Storage])
    }
}

/// Parses a list such as `proxy,storage`.
impl FromStr for Roles {
    type Err = anyhow::Error;

    fn from_str(list: &str) -> Result<Roles> {
        let parse = |name: &str| {
            let role = Role::ALL.into_iter().find(|role| role.name() == name.trim());
            role.with_context(|| format!("unknown role {name:?}: use one or more of {}", Roles::default()))
        };
        list.split(',').map(parse).collect::<Result<_>>().map(Roles)
    }
}

impl fmt::Display for Roles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(|role| role.name()).collect::<Vec<_>>().join(","))
    }
}

/// Turns the storage role on with a node's first device, and off with its last one unless no role would be left.
pub fn follow_devices(document: &mut toml_edit::DocumentMut, file: &Path, has_devices: bool) -> Result<()> {
    let listed = document.get("roles").and_then(toml_edit::Item::as_array);
    let names = listed.map(|list| list.iter().filter_map(toml_edit::Value::as_str).collect::<Vec<_>>());
    let mut roles = names.map_or_else(|| Ok(Roles::default()), |names| names.join(",").parse())?;
    if roles.is_all() && !has_devices {
        // Only the full list may have roles with nothing to run.
        let settings = Layers::read(file)?.settings()?;
        let idle = [(Role::Api, !settings.has_services()), (Role::Volume, settings.volume.is_none())];
        roles.0.retain(|role| !idle.contains(&(*role, true)));
    }
    let changed = if has_devices { roles.0.insert(Role::Storage) } else { roles.0.remove(&Role::Storage) };
    if changed && !roles.0.is_empty() {
        let names: toml_edit::Array = roles.0.iter().map(|role| role.name()).collect();
        document.insert("roles", toml_edit::value(names));
    }
    Ok(())
}

/// Refuses roles that contradict the rest of the configuration.
pub fn check(settings: &Settings) -> Result<()> {
    let roles = &settings.roles;
    ensure!(!roles.0.is_empty(), "roles is empty: list one or more of {}", Roles::default());
    check_storage(settings)?;
    check_compute(settings)?;
    if roles.is_all() {
        // Each service runs if it has a section.
        return Ok(());
    }
    if roles.is_storage_only() {
        return check_storage_only(settings);
    }
    ensure!(
        !roles.has(Role::Api) || settings.has_services(),
        "the api role has no service to run: add a section such as [identity], or remove the role"
    );
    ensure!(
        !roles.has(Role::Volume) || settings.volume.is_some(),
        "the volume role requires a [volume] section: add one, or remove the role"
    );
    if settings.database.url.is_none() {
        check_sqlite(settings)?;
    }
    let has_catalog = roles.has(Role::Api) && settings.identity.is_some();
    let proxy_is_remote = settings.cluster.folder.is_some() && !roles.has(Role::Proxy);
    ensure!(
        !(has_catalog && proxy_is_remote) || settings.proxy.public_url.is_some(),
        "the api role without the proxy role requires proxy.public_url: set it to the URL of a proxy node or \
         load balancer, which the service catalog gives to clients"
    );
    Ok(())
}

fn check_compute(settings: &Settings) -> Result<()> {
    let Some(compute) = &settings.compute else { return Ok(()) };
    // A control node needs no hypervisor of its own.
    use ProcessRole::{Api, Cert, Conductor, Consoleauth, Scheduler};
    let needed = [Api, Scheduler, Conductor, Consoleauth, Cert];
    ensure!(
        settings.database.url.is_some() || needed.into_iter().all(|role| compute.runs(role)),
        "the control plane uses SQLite, so compute.roles must list api, scheduler, conductor, consoleauth and cert: \
         add them, or move to PostgreSQL with `kodiak database migrate` and run them on other nodes"
    );
    Ok(())
}

fn check_storage(settings: &Settings) -> Result<()> {
    let (roles, devices) = (&settings.roles, &settings.storage.devices);
    if roles.has(Role::Storage) {
        ensure!(!devices.is_empty(), "storage.devices is empty: add a device, or set roles without storage");
        return Ok(());
    }
    ensure!(
        settings.cluster.folder.is_some(),
        "a standalone node requires the storage role, but its roles are {roles}. To run without devices, join a \
         cluster with `kodiak cluster join --roles {roles}`"
    );
    if let Some(device) = devices.first() {
        bail!(
            "storage.devices lists {}, but the storage role is off. Add the role, or drain the devices and \
             remove them with `kodiak device remove`",
            device.name
        );
    }
    Ok(())
}

fn check_storage_only(settings: &Settings) -> Result<()> {
    ensure!(
        settings.cluster.folder.is_some(),
        "no client can reach a standalone node that has only the storage role: add the proxy role"
    );
    let keys = [
        ("database.url", settings.database.url.is_some()),
        ("[proxy.keystone]", settings.proxy.keystone.is_some()),
        ("[identity]", settings.identity.is_some()),
    ];
    let keys = keys.into_iter().filter(|(_, is_set)| *is_set).map(|(key, _)| key.to_owned());
    let sections = services::addresses(settings).map(|(service, _)| format!("[{service}]"));
    let unused: Vec<String> = keys.chain(sections).collect();
    ensure!(
        unused.is_empty(),
        "a storage-only node must not keep the control plane's settings: remove {} and the file identity.key, \
         or add a role that uses them",
        unused.join(", ")
    );
    Ok(())
}

/// One process owns a SQLite file, so every user of the file must run in that process.
fn check_sqlite(settings: &Settings) -> Result<()> {
    const ADVICE: &str = "or move to PostgreSQL with `kodiak database migrate` and run it on another node";
    let roles = &settings.roles;
    ensure!(
        roles.has(Role::Api) || !settings.has_services(),
        "the control plane uses SQLite, so the api role must run on this node: add the role, {ADVICE}"
    );
    ensure!(
        roles.has(Role::Volume) || settings.volume.is_none(),
        "[volume] uses SQLite, so the volume role must run on this node: add the role, {ADVICE}"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: &str = "folder = 'cluster'\nlisten = '127.0.0.1:0'\n";
    const DEVICE: &str = "[[storage.devices]]\nname = 'd1'\npath = 'd1'\n";
    const POSTGRES: &str = "[database]\nurl = 'postgres://db/kodiak'\n";
    const SERVICES: &str = "[identity]\n[image]\n[volume]\n";
    const PROXY_URL: &str = "public_url = 'https://s3.example.net'\n";

    fn checked(roles: &str, cluster: &str, rest: &[&str]) -> Result<()> {
        let roles: Vec<&str> = roles.split_terminator(',').collect();
        let text = format!(
            "roles = {roles:?}\n[cluster]\nnode = 'n1'\nplacement_key = 'key'\n{cluster}\
             [proxy]\nlisten = '127.0.0.1:0'\n{}",
            rest.concat()
        );
        check(&toml::from_str(&text).unwrap())
    }

    #[test]
    fn every_combination_is_valid_in_a_cluster_on_postgresql() {
        for mask in 1..16 {
            let chosen = Role::ALL.into_iter().enumerate().filter(|(bit, _)| mask & (1 << bit) != 0);
            let roles = Roles(chosen.map(|(_, role)| role).collect());
            let mut rest = vec![PROXY_URL];
            rest.extend(roles.has(Role::Storage).then_some(DEVICE));
            rest.extend([POSTGRES, SERVICES].into_iter().filter(|_| !roles.is_storage_only()));
            checked(&roles.to_string(), MEMBER, &rest).unwrap_or_else(|error| panic!("{roles}: {error}"));
            assert_eq!(roles.to_string().parse::<Roles>().unwrap(), roles);
        }
    }

    #[test]
    fn contradictions_are_refused_with_the_key_to_change() {
        let cases: [(&str, &str, &[&str], &str); 11] = [
            ("", MEMBER, &[], "roles is empty"),
            ("storage", MEMBER, &[], "storage.devices is empty"),
            ("proxy", MEMBER, &[DEVICE], "storage.devices lists d1"),
            ("proxy", "", &[], "standalone node requires the storage role"),
            ("storage", "", &[DEVICE], "add the proxy role"),
            ("storage", MEMBER, &[DEVICE, POSTGRES, SERVICES], "database.url, [identity], [image], [volume]"),
            ("proxy,api", MEMBER, &[], "no service to run"),
            ("volume", MEMBER, &[POSTGRES, "[identity]\n"], "requires a [volume] section"),
            ("proxy", MEMBER, &[SERVICES], "the api role must run on this node"),
            ("proxy,api", MEMBER, &[SERVICES], "the volume role must run on this node"),
            ("api", MEMBER, &[POSTGRES, SERVICES], "requires proxy.public_url"),
        ];
        for (roles, cluster, rest, expected) in cases {
            let error = checked(roles, cluster, rest).expect_err(expected).to_string();
            assert!(error.contains(expected), "{roles}: {error}");
        }
    }

    #[test]
    fn compute_does_not_need_the_volume_role() {
        checked("proxy,api", MEMBER, &[POSTGRES, SERVICES, "[compute]\n"]).unwrap();
    }

    #[test]
    fn on_sqlite_only_the_hypervisor_can_be_elsewhere() {
        let with =
            |roles: &str| checked("proxy,storage,api,volume", "", &[DEVICE, SERVICES, "[compute]\n", roles]);
        with("roles = ['api', 'scheduler', 'conductor', 'consoleauth', 'cert']\n").unwrap();
        let error = with("roles = ['api', 'compute']\n").unwrap_err().to_string();
        assert!(error.contains("compute.roles must list"), "{error}");
    }

    #[test]
    fn an_unknown_or_empty_role_name_is_refused() {
        for list in ["", "proxy,", "proxies", "all"] {
            let error = list.parse::<Roles>().expect_err(list).to_string();
            assert!(error.contains("proxy,storage,api,volume"), "{error}");
        }
    }
}
