//! Wires identity: its database, its listener, and how its administrator gets in.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use kodiak_auth::Secret;
use kodiak_identity::{Bootstrap, CatalogEntry, Identity};
use kodiak_listener::Transport;
use kodiak_service::context::Verifier;
use kodiak_service::db::Database;
use kodiak_service::serve;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::control_plane::descriptor::{self, Descriptor};
use crate::data::{random_text, write_secret};
use crate::endpoints::shell_word;
use crate::settings::Settings;

/// Region of the catalog.
const REGION: &str = "RegionOne";
/// For people: `. openrc`.
pub const OPENRC: &str = "openrc";
/// For `openstack --os-cloud kodiak`.
const CLOUDS: &str = "clouds.yaml";
const PASSWORD: &str = "export OS_PASSWORD=";

/// How to log in.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Login {
    /// For `OS_AUTH_URL`.
    pub auth_url: String,
    /// For `OS_USERNAME`, in the domain `default`.
    pub user: String,
    /// For `OS_PASSWORD`.
    pub password: String,
    /// For `OS_PROJECT_NAME`, in the domain `default`.
    pub project: String,
    /// File for `OS_CLIENT_CONFIG_FILE`, in which the cloud is called `kodiak`.
    pub clouds: String,
}

/// Identity while it serves.
pub struct Serving {
    tasks: JoinSet<()>,
    /// Where the other services of this process reach it, without `/v3`.
    pub own_url: String,
    /// Knows the users.
    pub verifier: Arc<dyn Verifier>,
    /// The administrator, if this is the store of `kodiak up` and their password is known there.
    pub login: Option<Login>,
    /// The id of the administrators' project, if it exists.
    pub admin_project: Option<String>,
}

impl Serving {
    /// Serves it if the configuration has it. In the data folder of `kodiak up` the administrator is made too, and the
    /// catalog gets the store's URL.
    pub async fn start(
        settings: &Settings,
        database: Database,
        (folder, others): (Option<&Path>, &BTreeMap<&str, String>),
        transport: &Transport,
        stopped: &watch::Receiver<bool>,
    ) -> Result<Option<Serving>> {
        let Some(own) = &settings.identity else { return Ok(None) };
        let listener = crate::https::bind("identity", own.listen, transport).await?;
        let own_url = listener.url()?;
        let url = own.public_url.clone().unwrap_or(own_url.clone());
        let identity = open(settings, database).await?;
        let urls = Urls::listening(settings, &own_url, others);
        let login = match folder {
            Some(folder) => {
                administrator(&identity, folder, (&url, &urls), &own.admin_project, settings.ca_file())
                    .await?
            }
            None => None,
        };
        let (router, server, stop) = (identity.router()?, own.server.clone(), stopped.clone());
        let admin_project = identity.admin_project_id().await?;
        let verifier = Arc::new(identity.clone());
        let mut tasks = JoinSet::new();
        tasks.spawn(async move { serve::run_on(listener, router, &server, stop).await });
        tasks.spawn(identity.background(stopped.clone()));
        tracing::info!(url, "identity service started");
        Ok(Some(Serving { tasks, own_url, verifier, login, admin_project }))
    }

    /// Waits until requests under way are answered.
    pub async fn end(self) {
        self.tasks.join_all().await;
    }
}

/// The address of a service that each member of a cluster has at the same port: of the one that the client came to. On a
/// loopback they are on one machine, at ports of their own.
fn wherever(url: &str) -> String {
    let Some((scheme, address)) = url.split_once("://") else { return url.to_owned() };
    match address.parse::<SocketAddr>() {
        Ok(address) if !address.ip().is_loopback() => format!("{scheme}://$(host)s:{}", address.port()),
        _ => url.to_owned(),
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
    fn listening(settings: &Settings, identity: &str, others: &BTreeMap<&str, String>) -> Urls {
        let shown = |public: Option<&String>, own: &str| match public {
            Some(public) => public.clone(),
            None if settings.cluster.folder.is_some() => wherever(own),
            None => own.to_owned(),
        };
        let Settings { identity: own, proxy, .. } = settings;
        let local = |section| others.get(section).map_or("", String::as_str);
        let services = descriptor::enabled(settings)
            .map(|(service, address)| (service, shown(address.public_url.as_ref(), local(service.name))));
        Urls {
            identity: shown(own.as_ref().and_then(|own| own.public_url.as_ref()), identity),
            store: shown(proxy.public_url.as_ref(), local("proxy")),
            services: services.collect(),
        }
    }

    /// Those that the configuration says.
    pub fn of(settings: &Settings) -> Result<Urls> {
        let own = settings.identity.as_ref().context("the configuration has no section [identity]")?;
        let (proxy, scheme) = (&settings.proxy, settings.proxy_scheme());
        let own_scheme = if settings.tls.is_some() { "https" } else { "http" };
        let mut services = Vec::new();
        for (service, address) in descriptor::enabled(settings) {
            if !service.catalog.is_empty() {
                services
                    .push((service, url(&address.public_url, address.listen, (own_scheme, service.name))?));
            }
        }
        Ok(Urls {
            services,
            identity: url(&own.public_url, own.listen, (own_scheme, "identity"))?,
            store: url(&proxy.public_url, proxy.listen, (scheme, "proxy"))?,
        })
    }
}

fn url(public: &Option<String>, listen: SocketAddr, (scheme, section): (&str, &str)) -> Result<String> {
    if let Some(url) = public {
        return Ok(url.clone());
    }
    let is_known = listen.port() != 0;
    ensure!(is_known, "{section}.listen uses port 0: set a fixed port or {section}.public_url");
    Ok(format!("{scheme}://{listen}"))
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

/// Makes what a new cloud needs; the administrator's password if they are new.
pub async fn bootstrap(identity: &Identity, urls: &Urls, password: Option<Secret>) -> Result<Option<Secret>> {
    let account = format!("{}/v1/AUTH_$(project_id)s", urls.store);
    let mut catalog = vec![
        CatalogEntry { kind: "identity", name: "keystone", url: format!("{}/v3", urls.identity) },
        CatalogEntry { kind: "object-store", name: "swift", url: account },
        CatalogEntry { kind: "s3", name: "s3", url: urls.store.clone() },
    ];
    for (service, url) in &urls.services {
        for entry in service.catalog {
            catalog.push(CatalogEntry {
                kind: entry.kind,
                name: entry.name,
                url: format!("{url}{}", entry.path),
            });
        }
    }
    let wanted = Bootstrap { password, region: REGION.into(), catalog };
    identity.bootstrap(&wanted).await.map_err(explained).context("cannot bootstrap the identity service")
}

/// What clients are not told of an error, whoever runs the program has to know.
fn explained(error: kodiak_service::Error) -> anyhow::Error {
    match error {
        kodiak_service::Error::Internal(source) => anyhow::anyhow!(source),
        error => error.into(),
    }
}

/// The files have the password before the database does: a first start that is interrupted locks nobody out.
async fn administrator(
    identity: &Identity,
    folder: &Path,
    (url, urls): (&str, &Urls),
    project: &str,
    ca_file: Option<&Path>,
) -> Result<Option<Login>> {
    let (openrc, clouds) = (folder.join(OPENRC), folder.join(CLOUDS));
    let known = std::fs::read_to_string(&openrc).ok();
    let known = known.as_deref().and_then(|text| text.lines().find_map(|line| line.strip_prefix(PASSWORD)));
    let login = Login {
        auth_url: format!("{url}/v3"),
        user: "admin".into(),
        password: known.map_or_else(|| random_text(32), ToOwned::to_owned),
        project: project.to_owned(),
        clouds: clouds.display().to_string(),
    };
    for (path, text) in [(&openrc, login.openrc(ca_file)), (&clouds, login.clouds_yaml(ca_file))] {
        if std::fs::read_to_string(path).ok().as_ref() != Some(&text) {
            write_secret(path, text.as_bytes())?;
        }
    }
    let made = bootstrap(identity, urls, Some(Secret::new(login.password.clone()))).await?;
    if made.is_none() && known.is_none() {
        // Somebody took the files away, or another machine of the cluster has them: the password that is in them now was made up.
        tracing::info!("the admin user already exists; its password is not stored on this node");
        std::fs::remove_file(openrc)?;
        std::fs::remove_file(clouds)?;
        return Ok(None);
    }
    Ok(Some(login))
}

impl Login {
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

    /// What a person pastes.
    pub fn describe(&self) -> String {
        format!(
            "Identity  {}
  export OS_CLIENT_CONFIG_FILE={} OS_CLOUD=kodiak
  openstack user list && openstack container create photos",
            self.auth_url, self.clouds
        )
    }
}
