//! `kodiak cluster join`.

use std::convert::Infallible;
use std::path::Path;

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use hyper::Uri;
use kodiak_auth::Secret;
use kodiak_cluster::map::check_name;
use kodiak_cluster::message::{CallError, Welcome};
use kodiak_cluster::{Change, Credentials, Home, JoinToken, NodeKey, Request, Response, call, message, tls};
use kodiak_node::config::layers::inherited;
use kodiak_node::config::roles::{Role, Roles};
use kodiak_node::config::settings::Settings;
use kodiak_node::config::{data, key_file};
use kodiak_node::object_plane::shared::Shared;
use kodiak_node::operator;
use kodiak_node::output::say;
use kodiak_node::review::new_devices;

use super::{FOLDER, MachineArguments};

pub const EXAMPLES: &str = "Examples:
  kodiak cluster join --data /srv/kodiak --node n2 --listen 10.0.0.2:8080 --cluster-listen 10.0.0.2:8081 \\
      --devices 4 --zone 2 --token kodiak1-…
  kodiak cluster join --node s4 --roles storage --cluster-listen s4.example.net:8081 --device /disks/a --token …
Next, run `kodiak up --data /srv/kodiak`. If the join fails or is interrupted, run the command again.";

/// See [`super::ClusterCommand::Join`].
#[derive(Args, Debug)]
pub struct Join {
    #[command(flatten)]
    machine: MachineArguments,
    /// Node name: a-z, 0-9 and '-'.
    #[arg(long)]
    node: String,
    /// What this node runs: a comma-separated list of proxy, storage, api and volume. Default: all of them.
    #[arg(long)]
    roles: Option<String>,
    /// URL at which clients reach Swift and S3, for the service catalog: a load balancer or a proxy node. Required
    /// for the api role without the proxy role.
    #[arg(long)]
    proxy_url: Option<String>,
    /// Join token, from `kodiak cluster token` on an existing node. Required.
    // Not parsed by clap, whose errors print the value and come before the data folder is marked.
    #[arg(long, env = "KODIAK_TOKEN", hide_env_values = true, allow_hyphen_values = true, value_parser = secret)]
    token: Option<Secret>,
}

fn secret(text: &str) -> Result<Secret, Infallible> {
    Ok(Secret::new(text))
}

impl Join {
    fn token(&self) -> Result<JoinToken> {
        let missing =
            "missing join token: pass --token or set KODIAK_TOKEN to the output of `kodiak cluster token`";
        Ok(self.token.as_ref().context(missing)?.expose().parse()?)
    }

    /// The roles, checked against the other flags.
    fn roles(&self) -> Result<Roles> {
        let roles = self.roles.as_deref().map(str::parse::<Roles>).transpose();
        let roles = roles.context("invalid --roles")?.unwrap_or_default();
        ensure!(
            roles.has(Role::Storage) || !self.machine.has_device_flags(),
            "--device and --devices require the storage role, but --roles is {roles}"
        );
        match &self.proxy_url {
            Some(url) => {
                ensure!(roles.has(Role::Api), "--proxy-url requires the api role, but --roles is {roles}");
                let is_http =
                    |url: Uri| matches!(url.scheme_str(), Some("http" | "https")) && url.query().is_none();
                ensure!(
                    url.parse().is_ok_and(is_http),
                    "invalid --proxy-url {url}: use http(s)://HOST[:PORT]"
                );
            }
            None => ensure!(
                roles.has(Role::Proxy) || !roles.has(Role::Api),
                "--roles {roles} requires --proxy-url: the URL of a proxy node or load balancer, which the \
                 service catalog gives to clients"
            ),
        }
        Ok(roles)
    }
}

/// Creates cluster/ in a new data folder. `kodiak up` refuses a folder that has it but no configuration, instead of
/// creating a standalone store.
fn mark(folder: &Path) -> Result<Home> {
    let home = Home::new(&folder.join(FOLDER));
    if !folder.join(data::CONFIG).exists() {
        data::make_folder(folder)?;
        home.make()?;
    }
    Ok(home)
}

/// Marks the data folder if the command line that clap has rejected is a join.
pub fn mark_rejected_join() {
    if let Some(folder) = data::folder_of_rejected(["cluster", "join"]) {
        // The usage error is what gets reported.
        let _ = mark(&folder);
    }
}

/// Makes this machine a member. The configuration is written last: until then the same command may be repeated.
pub fn run(arguments: Join) -> Result<()> {
    let folder = arguments.machine.folder();
    let roles = join(arguments)?;
    if let Ok(settings) = Settings::load(&folder.join(data::CONFIG)) {
        new_devices::warn_if_too_small(&folder, &data::slots(&settings));
    }
    say!("Start this node:   kodiak up --data {}", folder.display());
    if roles.has(Role::Storage) {
        say!("Watch it fill:     kodiak cluster watch --data {}", folder.display());
    }
    Ok(())
}

/// Joins with all roles.
pub(super) fn with_token(machine: MachineArguments, node: String, token: Secret) -> Result<()> {
    join(Join { machine, node, roles: None, proxy_url: None, token: Some(token) }).map(drop)
}

fn join(arguments: Join) -> Result<Roles> {
    let folder = arguments.machine.folder();
    let home = mark(&folder)?;
    let (token, roles) = (arguments.token()?, arguments.roles()?);
    let Join { machine, node, proxy_url, .. } = arguments;
    let mut machine = machine.resolve()?;
    if !roles.has(Role::Storage) {
        machine.devices.clear();
    }
    check_name(&node).map_err(|problem| anyhow!(problem))?;
    let lock = data::lock(&folder)?.context("another process is using the data directory")?;
    let mut disks = home.disks(token.cluster, &node)?;
    // A repeated join finds its own disks. The others are checked before the cluster registers this node.
    let new_slots: Vec<_> = machine.slots().into_iter().filter(|slot| !disks.holds(slot)).collect();
    new_slots.iter().try_for_each(|slot| slot.create_empty())?;
    // The key is on the disk before the cluster hears of it.
    let key = home.key()?;
    let request = Request::Join(Box::new(message::Join {
        secret: token.secret(),
        request: key.request()?,
        name: node.clone(),
        region: machine.region,
        zone: machine.zone,
        address: machine.cluster_listen,
    }));
    let (welcome, shared) = ask_members(&token, &request, &roles)?;
    let shared = if roles.is_storage_only() { shared.without_control_plane() } else { shared };
    let mut notes = shared.notes();
    let overridden = shared.overridden();
    let mut local = machine.settings(&node);
    local.roles = roles;
    local.proxy.public_url = proxy_url.map(|url| url.trim_end_matches('/').to_owned());
    let mut settings = local.clone();
    // These checks need the cluster's settings, which only an admitted node receives.
    let configure = || {
        key_file::adopt(&folder.join(data::PLACEMENT_KEY), &shared.placement_key)?;
        shared.adopt(&folder, machine.listen, &mut settings)?;
        settings.proxy.public_url = local.proxy.public_url.clone().or(settings.proxy.public_url.take());
        ensure!(
            settings.roles.is_all() || settings.has_services() || !needs_control_plane(&settings.roles),
            "the api and volume roles require a cluster whose control plane is on PostgreSQL. Run this command again \
             without them, or run `kodiak database migrate` on the node that has the control plane"
        );
        kodiak_node::config::shared_address::check(&settings)
            .context("cannot join with these listen addresses")?;
        settings.check().with_context(|| format!("cannot join with --roles {}", settings.roles))?;
        machine.record_classes()?;
        new_slots.iter().try_for_each(|slot| anyhow::Ok(disks.set_up(slot).map(drop)?))
    };
    configure().map_err(|error| match withdraw(&token, &welcome, &key, &node) {
        Ok(()) => error,
        Err(why) => anyhow!("{error:#}\n{node} stays registered ({why:#}). Repeat the join, or run `kodiak node remove {node}`"),
    })?;
    let map = home.settle(&welcome)?;
    notes.extend(inherited::write(&folder, &local, &settings, &overridden)?);
    drop(lock);
    say!("{node} is a member of cluster {}, map {}.", map.cluster, map.epoch);
    kodiak_node::disks::warn_if_shared(&machine.slots());
    for note in notes {
        say!("{note}");
    }
    Ok(settings.roles)
}

/// Takes an admitted node out of the cluster map, where it would hold back changes of the replica count.
fn withdraw(token: &JoinToken, welcome: &Welcome, key: &NodeKey, node: &str) -> Result<()> {
    let config = Credentials::new(&welcome.authority, &welcome.certificate, &key.pem())?.client()?;
    match operator::runtime()?.block_on(call::join(config, token, Request::Change(Change::withdraw(node))))? {
        Response::Refused(refusal) => Err(refusal.into()),
        _ => Ok(()),
    }
}

fn needs_control_plane(roles: &Roles) -> bool {
    roles.has(Role::Api) || roles.has(Role::Volume)
}

/// Asks the members in turn until one admits this node and has the settings that its roles need. A storage-only member
/// lacks the control plane's. Repeating the request is safe: the token stays valid for the key that first used it.
fn ask_members(token: &JoinToken, request: &Request, roles: &Roles) -> Result<(Box<Welcome>, Shared)> {
    let (config, runtime) = (tls::joining(token.authority)?, operator::runtime()?);
    let (mut failures, mut incomplete) = (Vec::new(), None);
    for member in &token.members {
        let mut one = token.clone();
        one.members = vec![member.clone()];
        match runtime.block_on(call::join(config.clone(), &one, request.clone())) {
            Ok(Response::Welcome(welcome)) => {
                let shared = Shared::parse(&welcome.settings)?;
                if roles.is_storage_only() || !shared.storage_only {
                    return Ok((welcome, shared));
                }
                incomplete = Some((welcome, shared));
            }
            Ok(Response::Refused(refusal)) => return Err(refusal.into()),
            Ok(_) => bail!("unexpected response from node {}", member.0),
            Err(CallError(error)) => failures.push(error),
        }
    }
    match incomplete {
        // Every member is storage-only, so the cluster has no control plane.
        Some(incomplete) if failures.is_empty() => Ok(incomplete),
        Some(_) => bail!(
            "only storage-only nodes responded, and they do not have the control plane's settings. Start one of \
             the other nodes and run this command again: {}",
            failures.join("; ")
        ),
        None => bail!("cannot reach any node listed in the join token: {}", failures.join("; ")),
    }
}
