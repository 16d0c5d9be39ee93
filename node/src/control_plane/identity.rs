//! Wires identity: its database, its listener, and how its administrator gets in.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use kodiak_auth::Secret;
use kodiak_identity::{Bootstrap, CatalogEntry, Identity};
use kodiak_service::context::Verifier;
use kodiak_service::db::Database;
use kodiak_service::quota::unified::REGION;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::config::data::OPENRC;
use crate::config::data::{random_text, write_secret};
use crate::config::endpoints::{Login, shell_word};
use crate::config::public_name::for_clients;
use crate::config::roles::Role;
use crate::config::settings::Settings;
use crate::control_plane::catalog_urls::{on_every_member, on_this_node};
use crate::control_plane::descriptor::{self, Descriptor};
use crate::control_plane::listeners::IDENTITY;
use crate::control_plane::wiring::Bound;
use crate::lifecycle::Lifecycle;

/// For `openstack --os-cloud kodiak`.
const CLOUDS: &str = "clouds.yaml";
const PASSWORD: &str = "export OS_PASSWORD=";

/// What identity gets from the process that serves it.
pub struct Process<'a> {
    pub settings: &'a Settings,
    /// The data folder of `kodiak up`, which holds the administrator's password.
    pub folder: Option<&'a Path>,
    pub(crate) lifecycle: &'a Arc<Lifecycle>,
}

/// Identity in this process. Until [`Serving::serve`] it only validates tokens and keys.
pub struct Serving {
    pub(crate) identity: Identity,
    tasks: JoinSet<()>,
    /// The id of the administrators' project, if it exists.
    pub admin_project: Option<String>,
}

impl Serving {
    /// Opens identity if the configuration has it.
    pub async fn open(settings: &Settings, database: Database) -> Result<Option<Serving>> {
        if settings.identity.is_none() {
            return Ok(None);
        }
        let identity = open(settings, database).await?;
        let admin_project = identity.admin_project_id().await?;
        Ok(Some(Serving { identity, tasks: JoinSet::new(), admin_project }))
    }

    /// Knows the users.
    pub fn verifier(&self) -> Arc<dyn Verifier> {
        Arc::new(self.identity.clone())
    }

    /// Serves the API and starts the background jobs. In the data folder of `kodiak up` this also creates the
    /// administrator and the catalog, and returns the login if this node knows the password.
    pub async fn serve(
        &mut self,
        process: &Process<'_>,
        Bound { listener, url }: Bound,
        urls: Urls,
        stopped: &watch::Receiver<bool>,
    ) -> Result<Option<Login>> {
        let settings = process.settings;
        let own = settings.identity.as_ref().context("the configuration has no section [identity]")?;
        let mut login = None;
        if let Some(folder) = process.folder {
            login = self.administrator(settings, folder, &url, &urls).await?;
            self.admin_project = self.identity.admin_project_id().await?;
        }
        // The stored URLs of these two name the node that started last, which may be the one that has failed.
        let always: &[&str] =
            if process.settings.cluster.ovn_failover { &["compute", "network"] } else { &[] };
        self.identity.prefer_endpoints_always_for(REGION, own_endpoints(process, &urls), always);
        let router = process.lifecycle.close_when_stopping(self.identity.router()?);
        self.tasks.spawn(listener.serve(router, &own.server, stopped.clone()));
        self.tasks.spawn(self.identity.clone().background(stopped.clone()));
        tracing::info!(url, "identity service started");
        Ok(login)
    }

    /// The files have the password before the database does: a first start that is interrupted locks nobody out.
    async fn administrator(
        &self,
        settings: &Settings,
        folder: &Path,
        url: &str,
        urls: &Urls,
    ) -> Result<Option<Login>> {
        let stored = Login::stored(settings, folder, url);
        let is_stored = stored.is_some();
        let login = stored.unwrap_or_else(|| Login::new(settings, folder, url, random_text(32)));
        // In an existing cloud, a failed attempt must not leave a password behind that was never set.
        if is_stored || self.admin_project.is_none() {
            login.save(folder, settings.ca_file())?;
        }
        let created = bootstrap(&self.identity, urls, Some(Secret::new(login.password.clone()))).await?;
        if is_stored || created.is_some() {
            login.save(folder, settings.ca_file())?;
            return Ok(Some(login));
        }
        tracing::info!("the admin user already exists; its password is not stored on this node");
        if self.admin_project.is_none() {
            // Another node has created the administrator in the meantime.
            std::fs::remove_file(folder.join(OPENRC))?;
            std::fs::remove_file(folder.join(CLOUDS))?;
        }
        Ok(None)
    }

    /// Waits until requests under way are answered.
    pub async fn end(self) {
        self.tasks.join_all().await;
    }
}

/// Where clients reach services, as the catalog says it.
pub struct Urls {
    /// Keystone, without `/v3`.
    pub identity: String,
    /// Swift and S3.
    pub store: String,
    /// The other services, without a version.
    pub services: Vec<(&'static Descriptor, String)>,
}

impl Urls {
    /// Those of the services that listen here already.
    pub fn listening(
        settings: &Settings,
        local_urls: &BTreeMap<&str, String>,
        renamed: &BTreeMap<String, SocketAddr>,
    ) -> Urls {
        let shown = |public: Option<&String>, own: &str| match public {
            Some(public) => public.clone(),
            None => on_every_member(settings, own),
        };
        let Settings { identity: own, proxy, .. } = settings;
        let bound = |section: &str| {
            let url = local_urls.get(section).cloned().unwrap_or_default();
            match (url.split_once("://"), renamed.get(section)) {
                (Some((scheme, _)), Some(address)) => format!("{scheme}://{address}"),
                _ => url,
            }
        };
        let services = descriptor::served(settings).map(|(service, address)| {
            let url = match address.public_url {
                None if !service.runs_on_every_member() => {
                    on_this_node(settings, service.name, &bound(service.name))
                }
                public => shown(public.as_ref(), &bound(service.name)),
            };
            (service, url)
        });
        Urls {
            identity: shown(own.as_ref().and_then(|own| own.public_url.as_ref()), &bound(IDENTITY)),
            store: shown(proxy.public_url.as_ref(), &bound("proxy")),
            services: services.collect(),
        }
    }

    /// Those that the configuration says.
    pub fn of(settings: &Settings) -> Result<Urls> {
        let own = settings.identity.as_ref().context("the configuration has no section [identity]")?;
        let (proxy, scheme) = (&settings.proxy, settings.proxy_scheme());
        let own_scheme = settings.scheme();
        let mut services = Vec::new();
        for (service, address) in descriptor::served(settings) {
            if !service.catalog.is_empty() {
                services.push((
                    service,
                    url(settings, &address.public_url, address.listen, (own_scheme, service.name))?,
                ));
            }
        }
        Ok(Urls {
            services,
            identity: url(settings, &own.public_url, own.listen, (own_scheme, "identity"))?,
            store: url(settings, &proxy.public_url, proxy.listen, (scheme, "proxy"))?,
        })
    }
}

fn url(
    settings: &Settings,
    public: &Option<String>,
    listen: SocketAddr,
    (scheme, section): (&str, &str),
) -> Result<String> {
    if let Some(url) = public {
        return Ok(url.clone());
    }
    let is_known = listen.port() != 0;
    ensure!(is_known, "{section}.listen uses port 0: set a fixed port or {section}.public_url");
    Ok(format!("{scheme}://{}", for_clients(settings, listen)))
}

/// Opens the control plane's database.
pub async fn open_database(settings: &Settings) -> Result<Database> {
    Database::open(&settings.database).await.context("cannot open the database")
}

/// Opens it over the control plane's database.
pub async fn open(settings: &Settings, database: Database) -> Result<Identity> {
    let own = settings.identity.clone().context("the configuration has no section [identity]")?;
    kodiak_identity::open(own, database).await.map_err(explained).context("cannot open the identity service")
}

/// The entries for which this node reports its own URLs instead of the stored ones.
fn own_endpoints(process: &Process<'_>, urls: &Urls) -> Vec<CatalogEntry> {
    let settings = process.settings;
    if settings.cluster.folder.is_some() && process.folder.is_some() {
        // Each `kodiak up` stores its own scheme and ports, which may not be this node's.
        catalog(urls)
    } else if settings.roles.has(Role::Proxy) {
        Vec::new()
    } else {
        // A stored `$(host)s` would send clients to this node, which has no proxy.
        store_entries(urls)
    }
}

/// Empty if no proxy is known.
fn store_entries(urls: &Urls) -> Vec<CatalogEntry> {
    if urls.store.is_empty() {
        return Vec::new();
    }
    let account = format!("{}/v1/AUTH_$(project_id)s", urls.store);
    vec![
        CatalogEntry { kind: "object-store", name: "swift", url: account },
        CatalogEntry { kind: "s3", name: "s3", url: urls.store.clone() },
    ]
}

fn catalog(urls: &Urls) -> Vec<CatalogEntry> {
    let mut catalog =
        vec![CatalogEntry { kind: "identity", name: "keystone", url: format!("{}/v3", urls.identity) }];
    catalog.extend(store_entries(urls));
    for (service, url) in &urls.services {
        for entry in service.catalog {
            catalog.push(CatalogEntry {
                kind: entry.kind,
                name: entry.name,
                url: format!("{url}{}", entry.path),
            });
        }
    }
    catalog
}

/// Makes what a new cloud needs; the administrator's password if they are new.
pub async fn bootstrap(identity: &Identity, urls: &Urls, password: Option<Secret>) -> Result<Option<Secret>> {
    let wanted = Bootstrap { password, region: REGION.into(), catalog: catalog(urls) };
    identity.bootstrap(&wanted).await.map_err(explained).context("cannot bootstrap the identity service")
}

/// What clients are not told of an error, whoever runs the program has to know.
fn explained(error: kodiak_service::Error) -> anyhow::Error {
    match error {
        kodiak_service::Error::Internal(source) => anyhow::anyhow!(source),
        error => error.into(),
    }
}

impl Login {
    fn new(settings: &Settings, folder: &Path, url: &str, password: String) -> Login {
        Login {
            auth_url: format!("{url}/v3"),
            user: "admin".into(),
            password,
            project: settings.identity.as_ref().map(|own| own.admin_project.clone()).unwrap_or_default(),
            clouds: folder.join(CLOUDS).display().to_string(),
        }
    }

    /// The administrator's login at `url`, if the data folder has the password. This needs no database.
    pub fn stored(settings: &Settings, folder: &Path, url: &str) -> Option<Login> {
        let text = std::fs::read_to_string(folder.join(OPENRC)).ok()?;
        let password = text.lines().find_map(|line| line.strip_prefix(PASSWORD))?;
        Some(Login::new(settings, folder, url, password.to_owned()))
    }

    /// Puts a new password into the data folder's files. Returns false if it has none.
    pub(crate) fn replace_password(settings: &Settings, folder: &Path, password: &str) -> Result<bool> {
        let text = std::fs::read_to_string(folder.join(OPENRC)).unwrap_or_default();
        let url = text.lines().find_map(|line| line.strip_prefix("export OS_AUTH_URL=")?.strip_suffix("/v3"));
        let Some(url) = url else { return Ok(false) };
        Login::new(settings, folder, url, password.to_owned()).save(folder, settings.ca_file()).map(|()| true)
    }

    /// Writes only the files that differ, so that a start works on a full disk.
    fn save(&self, folder: &Path, ca_file: Option<&Path>) -> Result<()> {
        for (name, text) in [(OPENRC, self.openrc(ca_file)), (CLOUDS, self.clouds_yaml(ca_file))] {
            let path = folder.join(name);
            if std::fs::read_to_string(&path).ok().as_ref() != Some(&text) {
                write_secret(&path, text.as_bytes())?;
            }
        }
        Ok(())
    }

    fn openrc(&self, ca_file: Option<&Path>) -> String {
        let trust =
            ca_file.map(|file| format!("export OS_CACERT={}\n", shell_word(file))).unwrap_or_default();
        let Login { auth_url, user, password, project, .. } = self;
        format!(
            "# Administrator credentials. Usage: . openrc && openstack user list
export OS_AUTH_URL={auth_url}
export OS_IDENTITY_API_VERSION=3
export OS_REGION_NAME={REGION}
export OS_USERNAME={user}
{PASSWORD}{password}
export OS_USER_DOMAIN_ID=default
export OS_PROJECT_NAME={project}
export OS_PROJECT_DOMAIN_ID=default
{trust}"
        )
    }

    fn clouds_yaml(&self, ca_file: Option<&Path>) -> String {
        // A JSON string is valid YAML.
        let quoted = ca_file.map(|file| serde_json::json!(file.to_string_lossy()));
        let trust = quoted.map(|file| format!("    cacert: {file}\n")).unwrap_or_default();
        let Login { auth_url, user, password, project, .. } = self;
        format!(
            "# Administrator credentials. Usage: openstack --os-cloud kodiak user list
clouds:
  kodiak:
    auth:
      auth_url: {auth_url}
      username: {user}
      password: {password}
      user_domain_id: default
      project_name: {project}
      project_domain_id: default
    region_name: {REGION}
    identity_api_version: 3
{trust}"
        )
    }

    /// What a person pastes. Only the owner of the data folder can read `clouds.yaml`.
    pub fn describe(&self, is_for_owner: bool) -> String {
        let Login { auth_url, user, password, project, clouds } = self;
        let variables = match is_for_owner {
            true => format!("OS_CLIENT_CONFIG_FILE={} OS_CLOUD=kodiak", shell_word(clouds)),
            false => format!(
                "OS_AUTH_URL={auth_url} OS_USERNAME={user} OS_PASSWORD={} OS_PROJECT_NAME={}
  export OS_USER_DOMAIN_ID=default OS_PROJECT_DOMAIN_ID=default OS_IDENTITY_API_VERSION=3",
                shell_word(password),
                shell_word(project)
            ),
        };
        format!(
            "Identity  {auth_url}
  export {variables}
  openstack user list && openstack container create photos"
        )
    }
}
