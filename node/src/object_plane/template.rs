//! The settings that a joining node copies from the member that admits it, besides those that members compare.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::Result;
use kodiak_auth::Secret;
use kodiak_service::chunks::ChunkSettings;
use kodiak_service::elsewhere::StoreSettings;
use kodiak_service::queue::QueueSettings;
use kodiak_storage_node::repair::RepairSettings;
use serde::{Deserialize, Serialize};

use super::shared_authority::SharedAuthority;
use crate::config::layers::inherited::{Overridden, has_own_root_key};
use crate::config::ports::place_on_member;
use crate::config::settings::{AdminKeySettings, ForwardingSettings, ProxySettings, Settings};
use crate::config::shared_volumes::cluster_wide;
use crate::config::{key_file, managed};

/// It holds secrets. Unknown keys at this level are ignored, so that a later release can add some.
#[derive(Serialize, Deserialize)]
pub struct Template {
    /// Whether the admitting member keeps its control plane in SQLite.
    pub uses_sqlite: bool,
    uses_tls: bool,
    #[serde(default)]
    address: Option<Ipv4Addr>,
    #[serde(default)]
    authority: Option<SharedAuthority>,
    /// Paths that the settings name and that cannot be sent.
    required_paths: Vec<String>,
    /// The contents of the files that the settings name, by the names of [`Template::named_files`].
    files: BTreeMap<String, Secret>,
    proxy: ProxySettings,
    forwarding: ForwardingSettings,
    repair: RepairSettings,
    #[serde(default)]
    audit: crate::config::settings::AuditSettings,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    alerts: Option<crate::config::settings::AlertSettings>,
    control_plane: Option<ControlPlane>,
    #[serde(default)]
    admin_key: AdminKeySettings,
    #[serde(default)]
    pub overridden: Vec<Overridden>,
}

/// Compute and network are missing because they run on one node only.
#[derive(Serialize, Deserialize)]
struct ControlPlane {
    database: Secret,
    queue: QueueSettings,
    chunks: ChunkSettings,
    checkpoint: Option<crate::config::settings::CheckpointSettings>,
    image: Option<kodiak_image::Settings>,
    image_catalogue: Option<kodiak_image::CatalogueSettings>,
    volume: Option<kodiak_volume::Settings>,
    #[serde(default)]
    volume_storage_policy: BTreeMap<String, String>,
    dashboard: Option<kodiak_dashboard::Settings>,
    #[serde(default)]
    sso: BTreeMap<String, kodiak_dashboard::SsoSettings>,
}

impl Template {
    /// Takes them from a member's configuration.
    pub fn of(settings: &Settings) -> Template {
        let control_plane =
            settings.database.url.as_ref().map(managed::portable).map(|database| ControlPlane {
                database,
                queue: settings.queue.clone(),
                chunks: settings.chunks.clone(),
                checkpoint: settings.checkpoint.clone(),
                image: settings.image.clone().map(|own| kodiak_image::Settings { nbd: None, ..own }),
                image_catalogue: settings.image_catalogue.clone(),
                volume: settings.volume.as_ref().map(cluster_wide),
                volume_storage_policy: settings.volume_storage_policy.clone(),
                dashboard: settings.dashboard.clone(),
                sso: settings.sso.clone(),
            });
        let mut template = Template {
            uses_sqlite: control_plane.is_none() && settings.has_services(),
            uses_tls: settings.tls.is_some(),
            address: settings.cluster.address,
            authority: SharedAuthority::of(settings),
            required_paths: Vec::new(),
            files: BTreeMap::new(),
            proxy: settings.proxy.clone(),
            forwarding: settings.forwarding.clone(),
            repair: settings.storage.repair.clone(),
            audit: settings.audit.clone(),
            alerts: settings.alerts.clone(),
            control_plane,
            admin_key: settings.admin_key.clone(),
            overridden: settings.layers.overridden(),
        };
        let (mut files, mut required) = (BTreeMap::new(), identity_files(settings));
        for (name, path) in template.named_files() {
            *path = absolute(path);
            match std::fs::read_to_string(&*path) {
                Ok(text) => drop(files.insert(name, Secret::new(text))),
                Err(_) => required.push(path.clone()),
            }
        }
        for store in template.control_plane.iter_mut().flat_map(|plane| plane.chunks.stores.values_mut()) {
            if let StoreSettings::Folder { path } = store {
                *path = absolute(path);
                required.push(path.clone());
            }
        }
        template.files = files;
        template.required_paths = required.iter().map(|path| path.display().to_string()).collect();
        template
    }

    /// The keys that name a file, each with the name that the file gets in a new member's data folder.
    fn named_files(&mut self) -> Vec<(String, &mut PathBuf)> {
        let ProxySettings { encryption, keystone, webhooks, issuers, remotes, .. } = &mut self.proxy;
        let mut files = vec![
            ("root.key".to_owned(), encryption.root_key.as_mut()),
            ("keystone-ca.pem".to_owned(), keystone.as_mut().and_then(|keystone| keystone.ca_file.as_mut())),
        ];
        for (number, webhook) in webhooks.values_mut().enumerate() {
            files.push((format!("webhook-{number}-ca.pem"), webhook.ca_file.as_mut()));
        }
        for (number, remote) in remotes.values_mut().enumerate() {
            files.push((format!("remote-{number}-ca.pem"), remote.ca_file.as_mut()));
        }
        for (number, issuer) in issuers.values_mut().enumerate() {
            files.push((format!("issuer-{number}-ca.pem"), issuer.ca_file.as_mut()));
            files.push((format!("issuer-{number}-jwks.json"), issuer.jwks_file.as_mut()));
        }
        for (number, file) in self.alerts.iter_mut().flat_map(|alerts| alerts.ca_files()).enumerate() {
            files.push((format!("alerts-{number}-ca.pem"), file));
        }
        if let Some(ControlPlane { chunks, image_catalogue, .. }) = &mut self.control_plane {
            files.push((
                "catalogue.toml".to_owned(),
                image_catalogue.as_mut().and_then(|it| it.file.as_mut()),
            ));
            for (number, store) in chunks.stores.values_mut().enumerate() {
                if let StoreSettings::S3(store) = store {
                    files.push((format!("store-{number}-ca.pem"), store.ca_file.as_mut()));
                }
            }
        }
        files.into_iter().filter_map(|(name, path)| Some((name, path?))).collect()
    }

    /// Removes the credentials of the database and of an external Keystone, and all that needs them.
    pub fn remove_control_plane(&mut self) {
        (self.control_plane, self.proxy.keystone) = (None, None);
        (self.uses_sqlite, self.uses_tls) = (false, false);
        self.authority = None;
        self.required_paths.clear();
    }

    /// Whether a new member gets a database.
    pub fn has_database(&self) -> bool {
        self.control_plane.is_some()
    }

    /// What the operator has to do on the new member.
    pub fn notes(&self) -> Vec<String> {
        let missing = self.required_paths.iter().filter(|path| !Path::new(path).exists());
        let missing = missing.map(|path| {
            format!(
                "The cluster's settings refer to {path}. Mount or copy it here before you start this node."
            )
        });
        let tls = "The cluster serves HTTPS, and certificates are not copied. Add a [tls] section to kodiak.toml, or \
                   copy tls/ca.crt and tls/ca.key from a member and start this node with --tls.";
        missing.chain((self.uses_tls && self.authority.is_none()).then(|| tls.to_owned())).collect()
    }

    /// Adds them to the configuration of a new member, and writes the files that they name.
    pub fn adopt(mut self, folder: &Path, settings: &mut Settings) -> Result<()> {
        let mut files = std::mem::take(&mut self.files);
        if has_own_root_key(folder, &self.overridden)? {
            files.remove("root.key");
        }
        for (name, path) in self.named_files() {
            if let Some(text) = files.get(&name) {
                key_file::adopt(&folder.join(&name), text.expose())?;
                *path = name.into();
            }
        }
        let own = std::mem::replace(&mut settings.proxy, self.proxy);
        let proxy = &mut settings.proxy;
        (proxy.listen, proxy.server, proxy.swift.policies) = (own.listen, own.server, own.swift.policies);
        (proxy.read_affinity, proxy.write_affinity) = (own.read_affinity, own.write_affinity);
        (settings.forwarding, settings.storage.repair) = (self.forwarding, self.repair);
        settings.cluster.address = self.address;
        settings.audit = self.audit;
        settings.alerts = self.alerts;
        if let Some(authority) = self.authority {
            authority.adopt(folder, settings)?;
        }
        settings.admin_key = self.admin_key;
        let Some(plane) = self.control_plane else { return Ok(()) };
        settings.database.url = Some(plane.database);
        (settings.queue, settings.chunks) = (plane.queue, plane.chunks);
        (settings.image, settings.dashboard) = (plane.image, plane.dashboard);
        settings.image_catalogue = plane.image_catalogue;
        (settings.sso, settings.checkpoint) = (plane.sso, plane.checkpoint);
        settings.volume_storage_policy = plane.volume_storage_policy;
        let host = settings.cluster.node.clone();
        settings.volume = plane.volume.map(|shared| kodiak_volume::Settings { host, ..shared });
        place_on_member(settings);
        Ok(())
    }
}

/// Members compare identity's settings, so the paths in them must be the same on every node.
fn identity_files(settings: &Settings) -> Vec<PathBuf> {
    let Some(identity) = settings.identity.as_ref().filter(|_| settings.database.url.is_some()) else {
        return Vec::new();
    };
    let directories = identity.directories.values().filter_map(|it| it.tls_cacertfile.clone());
    directories.chain(identity.openid.values().filter_map(|it| it.ca_file.clone())).collect()
}

fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}
