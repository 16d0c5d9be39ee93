//! The configuration file.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use kodiak_auth::FixedUser;
use kodiak_compute::ProcessRole;
use kodiak_proxy::server::ServerSettings;
use kodiak_proxy::store::{
    EncryptionSettings, LifecycleSettings, ReadAffinity, ReaperSettings, WriteAffinity,
};
use kodiak_proxy::swift::SwiftSettings;
use kodiak_service::chunks::ChunkSettings;
use kodiak_service::db::DatabaseSettings;
use kodiak_service::elsewhere::StoreSettings;
use kodiak_service::keystone::KeystoneSettings;
use kodiak_service::queue::QueueSettings;
use kodiak_storage_api::{Mode, Protection, check_policy_name};
use kodiak_storage_node::{IndexSettings, NodeSettings};
use serde::{Deserialize, Serialize};

use crate::config::layers::Layers;
use crate::config::layers::shared::file::SharedFile;
use crate::config::layers::shared::history::History;
use crate::config::managed;
use crate::config::roles::{self, Role, Roles};

pub use alerts::{AlertMail, AlertSettings, AlertSeverity, AlertWebhook, MailEncryption};
pub use audit::AuditSettings;
pub use checkpoint::CheckpointSettings;
pub use issuer::IssuerSettings;
pub use kodiak_adapters::users::RoleSettings;
pub use log::LogSettings;
pub use rate_limit::RateLimitSettings;
pub use remote::RemoteSettings;
pub use s3::S3Section;
pub use tls::{ForwardingSettings, TlsSettings};
pub use users::AdminKeySettings;
pub use volume_defaults::{VolumeDefaults, VolumePlacement};
pub use webhook::WebhookSettings;

mod alerts;
mod audit;
mod checkpoint;
pub mod host;
mod issuer;
mod log;
mod rate_limit;
mod remote;
mod s3;
pub mod services;
pub(super) mod tls;
pub mod units;
mod users;
mod volume_defaults;
mod webhook;
mod website;

/// Everything that `kodiak run` needs. Relative paths are relative to the file.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// The host name or IP address by which clients reach this node, for its URLs and its certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// What this process runs. Default: all roles. A section whose role is off starts nothing.
    #[serde(default, skip_serializing_if = "Roles::is_all")]
    pub roles: Roles,
    /// What the cluster is.
    pub cluster: ClusterSettings,
    /// The front door.
    pub proxy: ProxySettings,
    /// Metrics for Prometheus.
    #[serde(default)]
    pub metrics: MetricsSettings,
    /// Where findings are sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alerts: Option<AlertSettings>,
    /// The audit trail and the delivery of bucket logs.
    #[serde(default, skip_serializing_if = "AuditSettings::is_default")]
    pub audit: AuditSettings,
    /// HTTPS on every client listener, if this section is there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsSettings>,
    /// The reverse proxies in front of the client listeners.
    #[serde(default, skip_serializing_if = "ForwardingSettings::is_unused")]
    pub forwarding: ForwardingSettings,
    /// The storage node of this machine. Without the storage role it has no devices.
    #[serde(default)]
    pub storage: NodeSettings,
    /// Other paths for the devices' indexes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<IndexSettings>,
    /// Where the services of the control plane keep their state.
    #[serde(default)]
    pub database: DatabaseSettings,
    /// What services have done in the background.
    #[serde(default)]
    pub queue: QueueSettings,
    /// How services keep large bytes in the store.
    #[serde(default)]
    pub chunks: ChunkSettings,
    /// Checkpoints of the whole cloud at another site, which are written if this section is there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<CheckpointSettings>,
    /// Keystone, which is served if this section is there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<kodiak_identity::Settings>,
    /// Glance, which is served if this section is there. Its users are those of `[identity]` or `[proxy.keystone]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<kodiak_image::Settings>,
    /// Replaces or disables the catalogue of images that users can import.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_catalogue: Option<kodiak_image::CatalogueSettings>,
    /// Cinder, which is served if this section is there. Its users are those of `[identity]` or `[proxy.keystone]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<kodiak_volume::Settings>,
    /// Whether new volumes and root disks go to the object store.
    #[serde(default, skip_serializing_if = "VolumeDefaults::is_default")]
    pub volume_defaults: VolumeDefaults,
    /// The storage policy for the new volumes of each `object` backend.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volume_storage_policy: BTreeMap<String, String>,
    /// Neutron, which is served if this section is there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<kodiak_network::Settings>,
    /// Nova, which is served if this section is there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compute: Option<kodiak_compute::Settings>,
    /// The web dashboard, which is served if this section is there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dashboard: Option<kodiak_dashboard::Settings>,
    /// The providers of `[identity.openid]` that the dashboard's login page offers.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sso: BTreeMap<String, kodiak_dashboard::SsoSettings>,
    /// The private libvirt and OVN, which compute and network start when they first need them.
    #[serde(default)]
    pub host: kodiak_host::Settings,
    /// The users.
    #[serde(default, rename = "user")]
    pub users: Vec<FixedUser>,
    /// How the key pair of `kodiak:admin` changes.
    #[serde(default, skip_serializing_if = "AdminKeySettings::is_default")]
    pub admin_key: AdminKeySettings,
    /// What the server logs.
    #[serde(default, skip_serializing_if = "LogSettings::is_default")]
    pub log: LogSettings,
    /// The files and variables that these values were read from.
    #[serde(skip)]
    pub layers: Arc<Layers>,
}

/// What the cluster is: rings of a store of one machine, or `folder` and `listen` of a member of several.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterSettings {
    /// Name of this node in the rings.
    pub node: String,
    /// File with the key that places names: 64 hex digits. Lost, nothing is found again.
    pub placement_key: PathBuf,
    /// Whether this member shares the built-in OVN with others, as the active node or as a standby.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ovn_failover: bool,
    /// Ring of the accounts; a member has it in its map.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account_ring: Option<PathBuf>,
    /// Ring of the containers; a member has it in its map.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container_ring: Option<PathBuf>,
    /// Ring of the objects of each storage policy, in the order of `proxy.swift.policies`; a member has them in its
    /// map.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub object_rings: Vec<PathBuf>,
    /// How each storage policy keeps its blocks, in the same order: `"replicated"`, which is the default,
    /// or `{ erasure = "4+2" }` with a ring of six replicas.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub protection: Vec<Protection>,
    /// What each storage policy does when a majority of an object's devices does not answer, in the same order:
    /// `"strict"`, which is the default, refuses; `"available"` lets others stand in.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mode: Vec<Mode>,
    /// The name of a standalone node's default policy, unless that is the first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_policy: Option<String>,
    /// Folder with the map and the certificates of a member; `kodiak cluster init` and `join` make it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folder: Option<PathBuf>,
    /// Where a member serves the other ones: an address that they can reach. Port 0 picks a free one the first time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listen: Option<SocketAddr>,
    /// The shared address: an unused address of the nodes' LAN, on which one ready node at a time serves clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<Ipv4Addr>,
    /// `HOST:PORT` of other members by name, used instead of their addresses in the cluster map. Only a host name falls
    /// back to the map.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub peers: BTreeMap<String, String>,
    /// Seconds for which a stopping node reports unready but accepts requests. Default: 5 for a member whose readiness
    /// was checked in the last minute, and otherwise 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shutdown_delay: Option<u64>,
    /// Seconds after which a restarted member reports ready, even if it has not caught up. Default 300.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub catch_up_timeout: Option<u64>,
}

/// The front door.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProxySettings {
    /// Where Swift and S3 are served; port 0 picks a free one.
    pub listen: SocketAddr,
    /// Where clients reach that, if it is another address: behind a balancer. Keystone's catalog says so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_url: Option<String>,
    /// What Keystone's roles are good for.
    #[serde(default)]
    pub roles: RoleSettings,
    /// A Keystone elsewhere, whose users the store serves. Default: those of `[identity]`, if that is served here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keystone: Option<KeystoneSettings>,
    /// Limits of the listener.
    #[serde(default)]
    pub server: ServerSettings,
    /// Swift.
    #[serde(default)]
    pub swift: SwiftSettings,
    /// S3.
    #[serde(default)]
    pub s3: S3Section,
    /// Static websites.
    #[serde(default)]
    pub website: website::WebsiteSection,
    /// Which regions and zones are asked first, `"r1z1=100, r1=200"`, the lower the sooner. Default: this
    /// machine's zone, its region, all others.
    #[serde(default)]
    pub read_affinity: ReadAffinity,
    /// Regions and zones, `"r1"` or `"r1z2"`, to which blocks of objects above 256 KiB go at first; the repair
    /// brings them home. Default: none, they go home at once.
    #[serde(default)]
    pub write_affinity: WriteAffinity,
    /// What is done with deleted accounts.
    #[serde(default)]
    pub reaper: ReaperSettings,
    /// Encryption at rest.
    #[serde(default, skip_serializing_if = "EncryptionSettings::is_default")]
    pub encryption: EncryptionSettings,
    /// The destinations of event notifications, by name.
    #[serde(default, rename = "webhook", skip_serializing_if = "BTreeMap::is_empty")]
    pub webhooks: BTreeMap<String, WebhookSettings>,
    /// The OpenID Connect issuers whose tokens STS accepts, by name.
    #[serde(default, rename = "issuer", skip_serializing_if = "BTreeMap::is_empty")]
    pub issuers: BTreeMap<String, IssuerSettings>,
    /// The stores for imports and replication, by name.
    #[serde(default, rename = "remote", skip_serializing_if = "BTreeMap::is_empty")]
    pub remotes: BTreeMap<String, RemoteSettings>,
    /// Fixed limits on the requests and bytes of accounts and access keys, by name.
    #[serde(default, rename = "rate_limit", skip_serializing_if = "BTreeMap::is_empty")]
    pub rate_limits: BTreeMap<String, RateLimitSettings>,
    /// The job that applies lifecycle rules.
    #[serde(default, skip_serializing_if = "LifecycleSettings::is_default")]
    pub lifecycle: LifecycleSettings,
    /// Seconds that a log-in is good for, on every machine of the cluster.
    #[serde(default = "token_life")]
    pub token_life: u64,
    /// Rows from which on a listing, or a part of one, is split in two: at least 100; 0 is never. Default 1,000,000.
    #[serde(default = "listing_rows")]
    pub listing_rows: u64,
}

impl ProxySettings {
    fn check_named_sections(&self) -> Result<()> {
        self.webhooks.iter().try_for_each(|(name, webhook)| webhook.check(name))?;
        self.remotes.iter().try_for_each(|(name, remote)| remote.check(name))?;
        self.rate_limit_rules()?;
        Ok(())
    }
}

/// From so many rows on a listing is split, if nothing else is configured.
pub const LISTING_ROWS: u64 = 1_000_000;

fn listing_rows() -> u64 {
    LISTING_ROWS
}

fn token_life() -> u64 {
    86_400
}

/// With less than this a listing would be little else than the directories it is made of.
const MIN_LISTING_ROWS: u64 = 100;

/// Metrics for Prometheus.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MetricsSettings {
    /// Where `/metrics` is served; nowhere if it is left out. Nobody is asked who they are there.
    pub listen: Option<SocketAddr>,
    /// How many buckets get metrics of their own. Their names are then readable on that listener.
    pub buckets: Option<usize>,
}

impl MetricsSettings {
    const MAX_BUCKETS: usize = 10_000;

    fn check(&self) -> Result<()> {
        let buckets = self.buckets.unwrap_or(0);
        ensure!(
            buckets <= Self::MAX_BUCKETS,
            "metrics.buckets must be at most {}, not {buckets}",
            Self::MAX_BUCKETS
        );
        ensure!(buckets == 0 || self.listen.is_some(), "metrics.buckets requires metrics.listen");
        Ok(())
    }
}

impl Settings {
    /// Reads and checks a file, with its drop-in files, variables and the node's copy of the shared settings.
    pub fn load(path: &Path) -> Result<Settings> {
        let own = Settings::load_own(path)?;
        match SharedFile::of(&own).read() {
            Ok(history) if history.is_empty() => Ok(own),
            Ok(history) => own.with_shared(history),
            Err(error) => Ok(Settings { layers: Arc::new(own.layers.with_damaged_shared(&error)), ..own }),
        }
    }

    pub(crate) fn with_shared(&self, history: History) -> Result<Settings> {
        Settings::of_layers(&self.layers.with_shared(history, &SharedFile::of(self).folder()?))
    }

    /// The values of the node's own files and variables.
    pub(crate) fn without_shared(&self) -> Result<Settings> {
        Settings::of_layers(&self.layers.without_shared())
    }

    fn of_layers(layers: &Layers) -> Result<Settings> {
        layers.settings()?.with_paths_from(layers.file().parent().unwrap_or(Path::new(".")))
    }

    /// Like [`Settings::load`], without the shared settings.
    pub(crate) fn load_own(path: &Path) -> Result<Settings> {
        if !path.exists()
            && let Ok(reason) = std::fs::read_to_string(path.with_file_name(crate::config::data::WAITING))
        {
            bail!("this node is waiting to join its cluster: {reason}");
        }
        let layers = Layers::read(path)?;
        let settings = layers.settings();
        if settings.is_err() && layers.table().is_empty() {
            bail!("{} has no settings. Put the file back, or run `kodiak recovery restore`", path.display());
        }
        settings?.resolve(path.parent().unwrap_or(Path::new(".")))
    }

    /// Makes relative paths start at `folder`, and checks the result.
    pub fn resolve(self, folder: &Path) -> Result<Settings> {
        let settings = self.with_paths_from(folder)?;
        settings.check()?;
        Ok(settings)
    }

    fn with_paths_from(self, folder: &Path) -> Result<Settings> {
        let mut settings = self;
        let cluster = &mut settings.cluster;
        let rings = cluster.account_ring.iter_mut().chain(&mut cluster.container_ring);
        let rings = rings.chain(&mut cluster.object_rings).chain(&mut cluster.folder);
        let devices = settings.storage.devices.iter_mut().map(|device| &mut device.path);
        let keys = settings.identity.iter_mut().flat_map(|identity| {
            let directories = identity.directories.values_mut().filter_map(|it| it.tls_cacertfile.as_mut());
            let providers = identity.openid.values_mut().filter_map(|it| it.ca_file.as_mut());
            directories.chain(providers).chain([&mut identity.master_key])
        });
        let trusted = settings.proxy.keystone.iter_mut().filter_map(|keystone| keystone.ca_file.as_mut());
        let trusted =
            trusted.chain(settings.proxy.webhooks.values_mut().filter_map(|it| it.ca_file.as_mut()));
        let trusted = trusted.chain(settings.proxy.remotes.values_mut().filter_map(|it| it.ca_file.as_mut()));
        let issuers = settings.proxy.issuers.values_mut();
        let trusted = trusted.chain(issuers.flat_map(|it| it.ca_file.iter_mut().chain(&mut it.jwks_file)));
        let trusted = trusted.chain(settings.alerts.iter_mut().flat_map(AlertSettings::ca_files).flatten());
        let state = keys.chain(trusted).chain([&mut settings.database.file, &mut cluster.placement_key]);
        let stores = settings.chunks.stores.values_mut().filter_map(StoreSettings::path_mut);
        let indexes =
            settings.index.iter_mut().flat_map(|it| it.path.iter_mut().chain(it.devices.values_mut()));
        for file in rings.chain(devices).chain(indexes).chain(state).chain(stores) {
            *file = folder.join(&*file);
        }
        if let Some(file) = &mut settings.proxy.encryption.root_key {
            *file = folder.join(&*file);
        }
        settings.database.url = settings.database.url.map(|url| managed::resolve(url, folder)).transpose()?;
        // Daemons with another working directory use it.
        settings.host.resolve(&std::path::absolute(folder.join("."))?);
        settings.tls.as_mut().map(|tls| tls.resolve_paths(folder)).transpose()?;
        services::resolve_paths(&mut settings, folder);
        Ok(settings)
    }

    /// Where the node keeps a small file of its own: in a member's folder, or beside the placement key.
    pub fn state_file(&self, name: &str) -> PathBuf {
        self.cluster
            .folder
            .as_ref()
            .map_or_else(|| self.cluster.placement_key.with_file_name(name), |home| home.join(name))
    }

    /// The index of a standalone node's default policy.
    pub fn default_policy(&self) -> Result<u16> {
        let Some(name) = &self.cluster.default_policy else { return Ok(0) };
        ensure!(
            self.cluster.folder.is_none(),
            "remove cluster.default_policy: use `kodiak cluster policy set --default`"
        );
        let index = self.proxy.swift.policies.iter().position(|policy| policy.eq_ignore_ascii_case(name));
        Ok(index.with_context(|| format!("cluster.default_policy {name:?} is not in proxy.swift.policies"))?
            as u16)
    }

    /// Whether any service of the control plane has a section.
    pub fn has_services(&self) -> bool {
        let is_service = |name| name != "dashboard" || !self.has_key_dashboard();
        self.identity.is_some() || services::addresses(self).any(|(name, _)| is_service(name))
    }

    /// Whether there is a dashboard without a Keystone. Its users log in with S3 keys, and it needs no database.
    pub fn has_key_dashboard(&self) -> bool {
        self.dashboard.is_some() && self.identity.is_none() && self.proxy.keystone.is_none()
    }

    /// Whether this process runs the volume back ends.
    pub fn runs_volume_worker(&self) -> bool {
        self.roles.has(Role::Volume) && self.volume.is_some()
    }

    /// Whether this process runs a role of the compute service.
    pub fn runs_compute(&self, role: ProcessRole) -> bool {
        self.roles.has(Role::Api) && self.compute.as_ref().is_some_and(|own| own.runs(role))
    }

    /// The address of the gateway for joined hosts, if this process runs one.
    pub fn gateway_address(&self) -> Option<SocketAddr> {
        self.compute.as_ref()?.hosts.listen.filter(|_| self.runs_services())
    }

    /// Whether this process runs an API or a worker of the control plane.
    pub fn runs_services(&self) -> bool {
        (self.roles.has(Role::Api) && self.has_services()) || self.runs_volume_worker()
    }

    /// Whether this process opens the database: for its services, or to validate identity's tokens for the proxy.
    pub fn uses_database(&self) -> bool {
        let has_own_users = self.identity.is_some() && self.proxy.keystone.is_none();
        self.runs_services() || (self.roles.has(Role::Proxy) && has_own_users)
    }

    /// The scheme of the listeners.
    pub fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    /// The URL that clients are given for a listener without a `public_url`.
    pub fn url(&self, bound: SocketAddr) -> String {
        format!("{}://{}", self.scheme(), crate::config::public_name::for_clients(self, bound))
    }

    /// The scheme of the proxy's URL.
    pub fn proxy_scheme(&self) -> &str {
        if self.tls.is_some() { "https" } else { &self.proxy.swift.scheme }
    }

    /// The certificate authority that clients must trust, unless it is a public one.
    pub fn ca_file(&self) -> Option<&Path> {
        self.tls.as_ref()?.ca_file.as_deref()
    }

    fn check_peers(&self) -> Result<()> {
        for (name, address) in &self.cluster.peers {
            ensure!(self.cluster.folder.is_some(), "remove cluster.peers: this node is not in a cluster");
            let is_valid = |(host, port): (&str, &str)| {
                crate::config::public_name::parse(host).is_ok()
                    && port.parse::<std::num::NonZeroU16>().is_ok()
            };
            ensure!(
                address.rsplit_once(':').is_some_and(is_valid),
                "cluster.peers.{name} must be HOST:PORT, not {address:?}"
            );
        }
        Ok(())
    }

    /// Checks the rules that involve several keys.
    pub fn check(&self) -> Result<()> {
        self.audit.check()?;
        self.metrics.check()?;
        self.alerts.iter().try_for_each(AlertSettings::check)?;
        roles::check(self)?;
        self.name.as_deref().map(crate::config::public_name::parse).transpose().context("invalid name")?;
        let LifecycleSettings { day, rate } = self.proxy.lifecycle;
        ensure!(day > 0 && rate > 0, "proxy.lifecycle.day and proxy.lifecycle.rate must be positive");
        let (rings, policies) = (self.cluster.object_rings.len(), self.proxy.swift.policies.len());
        match (&self.cluster.folder, self.cluster.listen) {
            (Some(_), Some(_)) => {
                ensure!(rings == 0, "remove cluster.object_rings: it conflicts with cluster.folder")
            }
            (None, None) => ensure!(
                rings == policies,
                "there are {rings} object rings, but {policies} names in proxy.swift.policies"
            ),
            _ => bail!("cluster.folder and cluster.listen must be set together"),
        }
        self.tls.as_ref().map(TlsSettings::check).transpose()?;
        self.forwarding.proxies()?;
        self.check_peers()?;
        let protections = self.cluster.protection.len();
        ensure!(
            protections <= rings,
            "cluster.protection has {protections} entries, but there are {rings} object rings"
        );
        self.default_policy()?;
        let modes = self.cluster.mode.len();
        ensure!(modes <= rings, "cluster.mode has {modes} entries, but there are {rings} object rings");
        if let Some((service, _)) = services::addresses(self).find(|(name, _)| *name != "dashboard") {
            ensure!(
                self.identity.is_some() || self.proxy.keystone.is_some(),
                "[{service}] requires [identity] or [proxy.keystone]. Add one to the configuration"
            );
        }
        ensure!(
            self.compute.is_none() || self.image.is_some() || self.proxy.keystone.is_some(),
            "[compute] requires [image] or [proxy.keystone]. Add one to the configuration"
        );
        if self.compute.is_some() || self.network.is_some() {
            self.host.check(&host::host_role(self)).map_err(anyhow::Error::msg)?;
        }
        self.proxy.check_named_sections()?;
        website::check(self)?;
        self.checkpoint.iter().try_for_each(|own| own.check(self))?;
        host::check_ovn_failover(self)?;
        crate::config::shared_address::check(self)?;
        managed::check(self)?;
        let rows = self.proxy.listing_rows;
        ensure!(
            rows == 0 || rows >= MIN_LISTING_ROWS,
            "proxy.listing_rows is {rows}: use at least {MIN_LISTING_ROWS}, or 0 to disable sharding"
        );
        let mut seen: Vec<String> = Vec::new();
        for policy in &self.proxy.swift.policies {
            check_policy_name(policy).map_err(anyhow::Error::msg)?;
            let name = policy.to_lowercase();
            ensure!(!seen.contains(&name), "duplicate name {policy} in proxy.swift.policies");
            seen.push(name);
        }
        self.log.check()?;
        self.admin_key.check()?;
        users::check(&self.users)
    }
}

#[cfg(test)]
mod reference;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_key_is_an_error_that_names_it() {
        let text = "[cluster]\nnode = \"n\"\nplacemet_key = \"x\"\n";
        let error = toml::from_str::<Settings>(text).expect_err("a misspelt key").to_string();
        assert!(error.contains("placemet_key"), "{error}");
    }
}
