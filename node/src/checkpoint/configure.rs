//! The configuration of a restored node: the kit's services and policies, with the new store's addresses and disks.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use kodiak_auth::Secret;
use kodiak_compute::Driver;
use kodiak_volume::BackendSettings;

use super::remote::{Head, Remote};
use crate::config::data::{self, CONFIG, PLACEMENT_KEY};
use crate::config::layers::shared::file::{self as shared_file, SharedFile};
use crate::config::layers::shared::history::History;
use crate::config::layers::{Layers, RECOVERED, with_recovered};
use crate::config::ports::member_address;
use crate::config::settings::{Settings, units};
use crate::config::shared_volumes::SHARED_CAPACITY;
use crate::control_plane::descriptor::SERVICES;
use crate::recovery::kit::Kit;

/// The sections that say where the checkpoints are.
const LOCATION: [&str; 2] = ["checkpoint", "proxy.remote"];

/// The cloud that a kit is from.
pub struct Origin {
    pub kit: Kit,
    /// With the paths of the kit.
    pub settings: Settings,
    pub remote: Remote,
    shared: History,
}

impl Origin {
    /// `changes` is a TOML file with the keys that differ from the kit's.
    pub fn open(mut kit: Kit, changes: Option<&Path>) -> Result<Origin> {
        if let Some(overrides) = kit.files.remove(Path::new(RECOVERED)) {
            kit.configuration = with_recovered(&kit.configuration, &overrides)?;
        }
        let shared = kit.shared_settings()?;
        let files = shared_file::named_files(&shared).into_iter();
        kit.files.extend(files.map(|content| (shared_file::path_of(&content), content.into_bytes())));
        let mut located = Layers::inline_shared(&kit.configuration, shared.clone(), &LOCATION)
            .context("cannot parse the kit's configuration")?;
        if let Some(file) = changes {
            let read = || {
                anyhow::Ok(
                    toml::from_slice::<toml::Table>(&std::fs::read(file)?)
                        .map_err(|error| anyhow::anyhow!("{}", error.message()))?,
                )
            };
            let mut table = located.parse()?;
            read()
                .and_then(|changes| merge(&mut table, changes, ""))
                .with_context(|| format!("cannot use {}", file.display()))?;
            located = table.to_string();
            kit.configuration.clone_from(&located);
        }
        let parse = |text: &str| units::parse(text).context("cannot parse the kit's configuration");
        let (settings, located) = (parse(&kit.configuration)?, parse(&located)?);
        let own = located.checkpoint.as_ref().context(
            "the kit is from another cloud, or was written before [checkpoint] was set. \
             Use the newest kit of the cloud to restore, or give that section and its remote with --settings",
        )?;
        own.check(&located)?;
        let remote = Remote::with_keys(&located, |path| match kit.files.get(path) {
            Some(content) => Ok(content.clone()),
            None if path.is_absolute() => std::fs::read(path),
            None => Err(std::io::Error::other("it is not in the kit, so its path must be absolute")),
        })?;
        Ok(Origin { kit, settings, remote, shared })
    }

    /// Gives the store in `folder` the shared settings of the kit and of a checkpoint.
    pub fn write_shared_settings(&self, folder: &Path, head: Option<&Head>) -> Result<()> {
        let file = SharedFile::of(&Settings::load_own(&folder.join(CONFIG))?);
        let mut history = file.read()?;
        history.merge(self.shared.clone());
        history.merge(head.map(|head| head.shared_settings.clone()).unwrap_or_default());
        file.write(&history)
    }

    /// Writes the kit's files that `settings` names. It replaces none.
    pub fn write_files(&self, folder: &Path, settings: &Settings) -> Result<()> {
        let text = toml::to_string(settings)?;
        for (name, content) in &self.kit.files {
            let (path, quoted) =
                (folder.join(name), toml::Value::from(name.to_string_lossy().as_ref()).to_string());
            let is_key = name == Path::new(data::IDENTITY_KEY);
            if path.exists() {
                ensure!(
                    !is_key || std::fs::read(&path)? == *content,
                    "{} differs from the kit's. Move it away",
                    path.display()
                );
            } else if text.contains(&quoted) && name != Path::new(PLACEMENT_KEY) {
                data::make_folder(path.parent().unwrap_or(folder))?;
                data::write_secret(&path, content)?;
            }
        }
        Ok(())
    }

    /// The new configuration of the store in `folder`, with relative paths.
    pub fn settings_for(&self, folder: &Path, database: Option<Secret>) -> Result<Settings> {
        let site = units::parse(&std::fs::read_to_string(folder.join(CONFIG))?)?;
        let Settings { name, roles, cluster, metrics, tls, forwarding, storage, index, proxy, .. } = site;
        let mut new = Settings {
            name,
            roles,
            cluster,
            metrics,
            tls,
            forwarding,
            storage,
            index,
            volume_storage_policy: site.volume_storage_policy,
            ..self.settings.clone()
        };
        new.cluster.ovn_failover = self.settings.cluster.ovn_failover && new.cluster.folder.is_some();
        (new.database.file, new.database.url) = (site.database.file, database);
        let own = &mut new.proxy;
        (own.listen, own.public_url, own.server) = (proxy.listen, proxy.public_url, proxy.server);
        (own.swift.policies, own.swift.scheme) = (proxy.swift.policies, proxy.swift.scheme);
        (own.read_affinity, own.write_affinity) = (proxy.read_affinity, proxy.write_affinity);
        if !proxy.encryption.is_default() {
            own.encryption = proxy.encryption;
        }
        move_listeners(&mut new);
        move_hypervisor(&mut new)?;
        if let Some(volume) = &mut new.volume {
            (volume.host, volume.iscsi) = (new.cluster.node.clone(), None);
            volume.exports = kodiak_volume::Settings::default().exports;
            // Any other storage may still be the old site's.
            volume.backends.retain(|_, backend| match backend {
                BackendSettings::File { folder } => {
                    folder.is_relative() && !folder.starts_with("..") && new.cluster.folder.is_none()
                }
                other => matches!(other, BackendSettings::Object { .. }),
            });
            if volume.backends.is_empty() {
                add_backend(&mut new, "store".into());
            }
        }
        for backend in new.volume_storage_policy.clone().into_keys() {
            add_backend(&mut new, backend);
        }
        new.check().context("the kit's configuration does not fit this store")?;
        Ok(new)
    }
}

/// Adds an `object` backend that volumes are on. The kit may be older than the backend.
pub fn add_backend(settings: &mut Settings, name: String) {
    if let Some(volume) = &mut settings.volume {
        volume.backends.entry(name).or_insert(BackendSettings::Object { capacity: SHARED_CAPACITY });
    }
}

fn merge(table: &mut toml::Table, changes: toml::Table, parent: &str) -> Result<()> {
    for (key, value) in changes {
        let path = format!("{parent}{key}.");
        match (table.entry(key).or_insert(toml::Table::new().into()), value) {
            (toml::Value::Table(old), toml::Value::Table(new)) => merge(old, new, &path)?,
            (old, new)
                if ["checkpoint.", "proxy.remote.", "chunks.store."]
                    .iter()
                    .any(|it| path.starts_with(it)) =>
            {
                *old = new
            }
            _ => bail!(
                "only [checkpoint], [proxy.remote] and [chunks.store] can be changed, not {path} Edit {CONFIG} after the restore"
            ),
        }
    }
    Ok(())
}

fn move_listeners(new: &mut Settings) {
    let proxy = new.proxy.listen;
    for service in SERVICES {
        (service.set_listen)(new, member_address(proxy, service.port));
    }
    if let Some(own) = &mut new.identity {
        (own.listen, own.public_url) = (member_address(proxy, data::identity_port(proxy)), None);
    }
    if let Some(own) = &mut new.image {
        (own.nbd, own.public_url) = (own.nbd.map(|old| member_address(proxy, old.port())), None);
    }
    if let Some(own) = &mut new.compute {
        own.console.listen = member_address(proxy, kodiak_compute::ConsoleSettings::default().listen.port());
        (own.public_url, own.console.public_url) = (None, None);
    }
    new.volume.iter_mut().for_each(|own| own.public_url = None);
    new.network.iter_mut().for_each(|own| own.public_url = None);
    new.dashboard.iter_mut().for_each(|own| own.public_url = None);
}

/// An external OVN and switches are left out, because the old site may still be using them.
fn move_hypervisor(new: &mut Settings) -> Result<()> {
    let own = Some(new.cluster.listen.unwrap_or(new.proxy.listen)).filter(|it| !it.ip().is_unspecified());
    let host = &mut new.host;
    (host.folder, host.ovn, host.system) = (kodiak_host::Settings::default().folder, None, None);
    host.tunnel_address = match own.as_ref().map(SocketAddr::ip) {
        Some(IpAddr::V4(ip)) if !ip.is_loopback() => host.tunnel_address.and(Some(ip)),
        _ => None,
    };
    new.cluster.ovn_failover &= host.tunnel_address.is_some();
    if let Some(network) = &mut new.network {
        network.switches.clear();
        network.drivers.retain(|driver| *driver != kodiak_network::Driver::Netconf);
    }
    let Some(compute) = &mut new.compute else { return Ok(()) };
    let defaults = kodiak_compute::Settings::default();
    (compute.host, compute.hypervisor.folder) = (new.cluster.node.clone(), defaults.hypervisor.folder);
    compute.hosts.listen = compute.hosts.listen.zip(own).map(|(old, own)| member_address(own, old.port()));
    compute.hosts.advertise = None;
    let is_standalone = new.cluster.folder.is_none();
    compute.roles.extend(
        defaults
            .roles
            .into_iter()
            .filter(|role| is_standalone || *role != kodiak_compute::ProcessRole::Compute),
    );
    if compute.hypervisor.driver == Driver::Kvm
        && !crate::operator::runtime()?.block_on(kodiak_host::probe_kvm())
    {
        crate::output::say!("{}", crate::control_plane::compute::why_not_kvm());
        compute.hypervisor.driver = Driver::Qemu;
    }
    Ok(())
}
