//! Warnings about the options of `kodiak up` that cannot take effect.
//!
//! They are not errors, because scripts and service units repeat the options of the first start.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::Result;
use kodiak_node::config::data;
use kodiak_node::config::endpoints::{Endpoints, shell_word};
use kodiak_node::config::roles::Role;
use kodiak_node::config::settings::Settings;
use kodiak_node::control_plane::descriptor::SERVICES;
use kodiak_node::placement;
use kodiak_storage_api::{Placement, Protection};

use super::Up;

/// The options of the first start, where they differ from the existing store.
pub fn first_start_options(arguments: &Up, settings: &Settings) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    let devices = settings.storage.devices.len();
    if let Some(wanted) = arguments.storage.devices.filter(|wanted| usize::from(*wanted) != devices) {
        warnings.push(format!(
            "--devices {wanted} has no effect after the first start: this node's device count is {devices}. \
             See `kodiak device --help`"
        ));
    }
    if let Some(wanted) = arguments.storage.replicas {
        let replicas =
            placement::placement(settings)?.objects.first().map_or(0, |policy| policy.ring.replicas());
        if usize::from(wanted) != replicas {
            warnings.push(format!(
                "--replicas {wanted} has no effect after the first start: the replica count is {replicas}. \
                 See `kodiak cluster set-replicas --help`"
            ));
        }
    }
    let is_same = |one: &Path, other: &Path| data::resolve(one) == data::resolve(other);
    let index_paths =
        || settings.index.iter().flat_map(|index| index.path.iter().chain(index.devices.values()));
    for path in arguments
        .storage
        .device
        .iter()
        .filter(|path| !settings.storage.devices.iter().any(|it| is_same(&it.path, path)))
        .filter(|path| !index_paths().any(|it| is_same(it, path)))
    {
        warnings.push(format!(
            "--device {} has no effect after the first start. See `kodiak device add --help`",
            path.display()
        ));
    }
    if let Some(code) = arguments.storage.erasure
        && !was_created_with(&placement::placement(settings)?, Protection::Erasure(code))
    {
        warnings.push(format!(
            "--erasure {code} has no effect after the first start. See `kodiak cluster policy add --help`"
        ));
    }
    if let Some(path) = &arguments.storage.index
        && !settings.index.iter().flat_map(|index| &index.path).any(|configured| is_same(configured, path))
    {
        warnings.push("--index has no effect after the first start. Set index.path in kodiak.toml".into());
    }
    if let Some(wanted) = &arguments.enabled {
        let has = |name: &str| wanted.iter().any(|wanted| wanted == name);
        if has("none") == settings.identity.is_some()
            || SERVICES.iter().any(|it| has(it.name) != it.address(settings).is_some())
        {
            warnings
                .push("--services has no effect after the first start. See `kodiak enable --help`".into());
        }
    }
    warnings.extend(classes(arguments, settings)?);
    Ok(warnings)
}

/// With mixed disks, the first start gives the protection to the second policy.
fn was_created_with(placement: &Placement, protection: Protection) -> bool {
    let initial = if placement.has_classes() { 2 } else { 1 };
    placement.objects.iter().take(initial).any(|policy| policy.protection == protection)
}

fn classes(arguments: &Up, settings: &Settings) -> Result<Option<String>> {
    let given = &arguments.storage.classes;
    if given.class.is_empty() {
        return Ok(None);
    }
    let placement = placement::placement(settings)?;
    let assigned = kodiak_node::classes::assigned(&placement);
    let differs = settings.storage.devices.iter().any(|device| {
        let own = assigned.get(&(settings.cluster.node.as_str(), device.name.as_str()));
        given.of(&device.path).is_some_and(|class| own != Some(&class))
    });
    Ok(differs
        .then(|| "--class has no effect after the first start. See `kodiak cluster class set --help`".into()))
}

/// The address options of listeners that this node does not have, or that `running` has bound elsewhere.
pub fn addresses(
    arguments: &Up,
    settings: &Settings,
    running: Option<&Endpoints>,
    folder: &Path,
) -> Vec<String> {
    let warning = |(name, wanted): (&str, SocketAddr)| {
        let why = match (configured(name, settings), running) {
            (Err(why), _) => why,
            (Ok(_), None) => return None,
            (Ok(configured), Some(endpoints)) => {
                let is_wanted =
                    |own: SocketAddr| own == wanted || wanted.port() == 0 && own.ip() == wanted.ip();
                if bound(name, endpoints).or(configured).is_some_and(is_wanted) {
                    return None;
                }
                stop_first(folder)
            }
        };
        Some(format!("--{name} has no effect, because {why}"))
    };
    arguments.addresses().into_iter().filter_map(warning).collect()
}

/// `--name`, if it has not been saved. A start saves it before this check.
pub fn name(arguments: &Up, settings: &Settings, folder: &Path) -> Option<String> {
    (arguments.name.is_some() && arguments.name != settings.name)
        .then(|| format!("--name has no effect, because {}", stop_first(folder)))
}

fn stop_first(folder: &Path) -> String {
    format!(
        "Kodiak is already running. Stop it first: kodiak down --keep-guests --data {}",
        shell_word(folder)
    )
}

/// The configured address of the listener that an option sets, or why there is no such listener.
fn configured(option: &str, settings: &Settings) -> Result<Option<SocketAddr>, String> {
    let (role, role_name, address) = match option {
        "metrics" => return Ok(settings.metrics.listen),
        "listen" => (Role::Proxy, "proxy", Some(settings.proxy.listen)),
        "identity" => (Role::Api, "api", settings.identity.as_ref().map(|identity| identity.listen)),
        _ => {
            let service = SERVICES.iter().find(|service| service.name == option);
            (Role::Api, "api", service.and_then(|service| service.address(settings)).map(|own| own.listen))
        }
    };
    match address {
        _ if !settings.roles.has(role) => Err(format!("this node does not have the {role_name} role.")),
        None => Err(format!("kodiak.toml has no [{option}] section.")),
        address => Ok(address),
    }
}

/// A listener's bound address. It is recorded only if the published URL does not have it.
fn bound(option: &str, endpoints: &Endpoints) -> Option<SocketAddr> {
    if let Some(address) = endpoints.listen.get(if option == "listen" { "proxy" } else { option }) {
        return Some(*address);
    }
    let url = match option {
        "metrics" => endpoints.metrics.as_ref()?,
        "listen" => &endpoints.s3.as_ref()?.url,
        "identity" => &endpoints.identity.as_ref()?.auth_url,
        service => endpoints.services.get(service)?,
    };
    url.split('/').nth(2)?.parse().ok()
}
