//! Finds the user's credentials: in `clouds.yaml`, in `OS_*` variables, in a profile of `kodiak login`, or at this node.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use kodiak_node::command::credentials::{OpenStack, Proof};
use kodiak_node::config::data;
use kodiak_node::destination::has_default_node;
use kodiak_node::profile::pin::Pin;
use kodiak_node::profile::{self as saved, Profile as SavedProfile, encrypted_url};
use serde::Deserialize;
use serde_json::{Value, json};

use super::issued;

/// The cloud's name in the files that Kodiak writes.
const DEFAULT_CLOUD: &str = "kodiak";

/// The options that select a cloud.
#[derive(Args, Debug)]
#[command(next_help_heading = "Cloud")]
pub struct CloudOptions {
    /// A cloud in clouds.yaml. Default: the OS_* variables, then a profile, then the cloud named kodiak, then this node.
    #[arg(long, env = "OS_CLOUD", value_name = "NAME")]
    pub os_cloud: Option<String>,
    /// Name or id of the project. Default: that of the credentials.
    #[arg(long)]
    pub project: Option<String>,
    /// Use the administrator's credentials in this data directory.
    #[arg(long)]
    pub data: Option<PathBuf>,
    /// A profile of `kodiak login`, by name or path. Default: that in `KODIAK_CLIENT_PROFILE`, or the only one.
    #[arg(long, value_name = "NAME")]
    pub profile: Option<String>,
}

#[derive(Deserialize)]
struct File {
    clouds: Option<BTreeMap<String, Profile>>,
}

/// One cloud of `clouds.yaml`. Other clients have many more keys.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Profile {
    auth: Auth,
    auth_type: Option<String>,
    pub region_name: Option<String>,
    pub interface: Option<String>,
    pub cacert: Option<PathBuf>,
    verify: Option<bool>,
    insecure: Option<bool>,
    /// Set for a profile of `kodiak login`, whose connections are all encrypted.
    #[serde(skip)]
    pub pin: Option<Pin>,
    /// The data directory of the node that has issued the token, and can issue another.
    #[serde(skip)]
    pub issuer: Option<PathBuf>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Auth {
    auth_url: Option<String>,
    username: Option<String>,
    user_id: Option<String>,
    password: Option<String>,
    user_domain_id: Option<String>,
    user_domain_name: Option<String>,
    #[serde(alias = "tenant_id")]
    project_id: Option<String>,
    #[serde(alias = "tenant_name")]
    project_name: Option<String>,
    project_domain_id: Option<String>,
    project_domain_name: Option<String>,
    domain_id: Option<String>,
    domain_name: Option<String>,
    application_credential_id: Option<String>,
    application_credential_secret: Option<String>,
    token: Option<String>,
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Where openstacksdk looks for `clouds.yaml` or `secure.yaml`.
fn search_path(stem: &str) -> Vec<PathBuf> {
    let config = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")? + "/.config"));
    let folders = [Some(".".into()), config.map(|it| it + "/openstack"), Some("/etc/openstack".into())];
    let files =
        |folder: String| ["yaml", "yml"].map(|suffix| PathBuf::from(format!("{folder}/{stem}.{suffix}")));
    folders.into_iter().flatten().flat_map(files).collect()
}

fn read(path: &Path) -> Result<BTreeMap<String, Profile>> {
    let text = super::read_text(path)?;
    // The snippet could show a password.
    let file: Option<File> = serde_saphyr::from_str(&text)
        .map_err(|error| anyhow!("cannot parse {}: {}", path.display(), error.without_snippet()))?;
    Ok(file.and_then(|file| file.clouds).unwrap_or_default())
}

/// The cloud with this name in the first of the files that has it.
fn search(files: Vec<PathBuf>, name: &str) -> Result<Option<Profile>> {
    for file in files {
        if !file
            .metadata()
            .is_err_and(|error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied))
            && let Some(profile) = read(&file)?.remove(name)
        {
            return Ok(Some(profile));
        }
    }
    Ok(None)
}

fn node_folder() -> PathBuf {
    variable("KODIAK_DATA").map_or_else(data::default_folder, PathBuf::from)
}

/// Whether `kodiak env` has set OpenStack's variables. They would reach the same cloud, but without the profile's TLS.
fn are_variables_of_a_profile(named: Option<String>) -> bool {
    let Some(id) = variable("OS_APPLICATION_CREDENTIAL_ID") else { return false };
    let mut profiles =
        saved::names().into_iter().chain(named).filter_map(|name| SavedProfile::load(&name).ok());
    profiles.any(|profile| saved::openstack_id(&profile.access_key) == id)
}

impl CloudOptions {
    /// The profile of `kodiak login` that applies. A flag wins over a variable, and OpenStack's variables over Kodiak's.
    fn saved_profile(&self) -> Result<Option<SavedProfile>> {
        if let Some(name) = &self.profile {
            ensure!(
                self.data.is_none() && self.os_cloud == std::env::var("OS_CLOUD").ok(),
                "--profile cannot be combined with --data or --os-cloud"
            );
            return SavedProfile::load(name).map(Some);
        }

        let named = variable("KODIAK_CLIENT_PROFILE");
        let has_variables =
            ["OS_AUTH_URL", "OS_CLIENT_CONFIG_FILE"].into_iter().any(|name| variable(name).is_some());
        let has_other = self.data.is_some()
            || self.os_cloud.as_ref().is_some_and(|name| !name.is_empty())
            || has_variables && !are_variables_of_a_profile(named.clone());
        match named {
            _ if has_other => Ok(None),
            Some(name) => SavedProfile::load(&name).map(Some),
            None if has_default_node() && !has_variables => Ok(None),
            None => SavedProfile::only(),
        }
    }

    pub fn profile(&self) -> Result<Profile> {
        if let Some(saved) = self.saved_profile()? {
            return Profile::of_saved(&saved);
        }
        if let Some(folder) = &self.data {
            return Profile::of_node(folder)
                .or_else(|_| Profile::in_file(&folder.join("clouds.yaml"), DEFAULT_CLOUD));
        }
        let named = self.os_cloud.as_deref().filter(|name| !name.is_empty());
        let mut profile = match named {
            None if variable("OS_AUTH_URL").is_some() => Profile::in_variables()?,
            _ => Profile::named(named.unwrap_or(DEFAULT_CLOUD))?,
        };
        profile.cacert = profile.cacert.or_else(|| variable("OS_CACERT").map(PathBuf::from));
        if let (Some(Ok(rest)), Some(home)) =
            (profile.cacert.as_ref().map(|it| it.strip_prefix("~")), variable("HOME"))
        {
            profile.cacert = Some(Path::new(&home).join(rest));
        }
        profile.region_name = variable("OS_REGION_NAME").or(profile.region_name);
        profile.interface = profile.interface.or_else(|| variable("OS_INTERFACE"));
        ensure!(
            profile.verify != Some(false) && profile.insecure != Some(true),
            "certificates are always verified: in clouds.yaml, replace `verify` or `insecure` with `cacert: FILE`"
        );
        Ok(profile)
    }
}

impl Profile {
    fn in_file(file: &Path, name: &str) -> Result<Profile> {
        let mut clouds = read(file)?;
        clouds.remove(name).with_context(|| {
            let names: Vec<String> = clouds.into_keys().collect();
            format!(
                "{} has no cloud {name:?}: choose one with --os-cloud ({})",
                file.display(),
                names.join(", ")
            )
        })
    }

    fn issued(OpenStack { auth_url, proof }: OpenStack) -> Profile {
        let mut auth = Auth { auth_url: Some(auth_url), ..Auth::default() };
        match proof {
            Proof::Token { id, project_id } => {
                auth.token = Some(id.expose().to_owned());
                auth.project_id = Some(project_id);
            }
            Proof::ApplicationCredential { id, secret } => {
                auth.application_credential_id = Some(id);
                auth.application_credential_secret = Some(secret.expose().to_owned());
            }
        }
        Profile { auth, ..Profile::default() }
    }

    fn of_saved(saved: &SavedProfile) -> Result<Profile> {
        let issued = Profile::issued(issued::of_profile(saved)?);
        let cacert = Some(saved.ca_file()).filter(|file| file.exists());
        Ok(Profile { pin: Some(saved.pin.clone()), cacert, ..issued })
    }

    /// The administrator's token, which needs no password.
    pub fn of_node(folder: &Path) -> Result<Profile> {
        let (openstack, cacert) = issued::of_local_node(folder)?;
        Ok(Profile { issuer: Some(folder.to_owned()), cacert, ..Profile::issued(openstack) })
    }

    /// The cloud with this name in the usual files, or else this machine's node.
    fn found(name: &str) -> Result<Option<Profile>> {
        if let Some(profile) = search(search_path("clouds"), name)? {
            return Ok(Some(profile));
        }
        match (name == DEFAULT_CLOUD).then(|| Profile::of_node(&node_folder())) {
            Some(Ok(profile)) => Ok(Some(profile)),
            _ => search(vec![node_folder().join("clouds.yaml")], name),
        }
    }

    /// The URL to use for one that the cloud has published.
    pub fn reachable(&self, url: &str) -> Result<String> {
        if self.pin.is_some() { encrypted_url(url) } else { Ok(url.to_owned()) }
    }

    fn named(name: &str) -> Result<Profile> {
        let mut profile = match variable("OS_CLIENT_CONFIG_FILE") {
            Some(file) => Profile::in_file(Path::new(&file), name)?,
            None => Profile::found(name)?.with_context(|| {
                format!(
                    "found no credentials for the cloud {name:?}: run `kodiak login`, download clouds.yaml from the \
                     dashboard's Account page to ~/.config/openstack/, set the OS_* variables, or use --os-cloud or --data"
                )
            })?,
        };
        if profile.issuer.is_some() {
            return Ok(profile);
        }
        let secure =
            variable("OS_CLIENT_SECURE_FILE").map_or_else(|| search_path("secure"), |it| vec![it.into()]);
        let (secrets, auth) = (search(secure, name)?.unwrap_or_default().auth, &mut profile.auth);
        auth.username = secrets.username.or(auth.username.take());
        auth.password = secrets.password.or(auth.password.take()).or_else(|| variable("OS_PASSWORD"));
        auth.application_credential_id =
            secrets.application_credential_id.or(auth.application_credential_id.take());
        auth.application_credential_secret =
            secrets.application_credential_secret.or(auth.application_credential_secret.take());
        Ok(profile)
    }

    fn in_variables() -> Result<Profile> {
        let mut values = serde_json::Map::new();
        for name in std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
            if let (Some(key), Some(value)) = (name.strip_prefix("OS_"), variable(&name)) {
                let key = key.to_ascii_lowercase();
                // Older files set both OS_TENANT_NAME and OS_PROJECT_NAME.
                match key.strip_prefix("tenant_") {
                    Some(rest) => _ = values.entry(format!("project_{rest}")).or_insert(value.into()),
                    None => _ = values.insert(key, value.into()),
                }
            }
        }
        let auth = serde_json::from_value(values.into())?;
        Ok(Profile { auth, auth_type: variable("OS_AUTH_TYPE"), ..Profile::default() })
    }

    /// Keystone's URL, with `/v3`.
    pub fn identity_url(&self) -> Result<String> {
        let url = self.auth.auth_url.as_deref().context("the credentials have no auth_url")?;
        Ok(format!("{}/v3", self.reachable(url.trim())?.trim_end_matches('/').trim_end_matches("/v3")))
    }

    /// The `auth` of a token request. It asks for a missing password on the terminal.
    pub fn token_request(&self) -> Result<Value> {
        let auth = &self.auth;
        let kind = match self.auth_type.as_deref() {
            Some(kind) => kind.trim_start_matches("v3"),
            None if auth.application_credential_id.is_some() => "applicationcredential",
            None if auth.token.is_some() && auth.password.is_none() => "token",
            None => "password",
        };
        let required = |value: &Option<String>, key: &str| {
            value.clone().with_context(|| format!("the credentials have no {key}"))
        };
        let (method, proof) = match kind {
            "password" => ("password", json!({ "user": auth.user()? })),
            "token" => ("token", json!({ "id": required(&auth.token, "token")? })),
            "applicationcredential" => {
                let id = required(&auth.application_credential_id, "application_credential_id")?;
                let secret = required(&auth.application_credential_secret, "application_credential_secret")?;
                ("application_credential", json!({ "id": id, "secret": secret }))
            }
            _ => {
                bail!("the auth_type {kind:?} is not supported: use a password or an application credential")
            }
        };
        let mut request = json!({ "identity": { "methods": [method], method: proof } });
        let domain = auth.domain(&auth.project_domain_id, &auth.project_domain_name);
        if let Some(project) = reference(&auth.project_id, &auth.project_name, domain)
            && kind != "applicationcredential"
        {
            request["scope"] = json!({ "project": project });
        }
        Ok(request)
    }
}

fn reference(id: &Option<String>, name: &Option<String>, domain: Value) -> Option<Value> {
    let by_name = name.as_ref().map(|name| json!({ "name": name, "domain": domain }));
    id.as_ref().map(|id| json!({ "id": id })).or(by_name)
}

impl Auth {
    fn domain(&self, id: &Option<String>, name: &Option<String>) -> Value {
        let given = [("id", id), ("name", name), ("id", &self.domain_id), ("name", &self.domain_name)];
        let first = given.into_iter().find(|(_, value)| value.is_some());
        first.map_or_else(|| json!({ "id": "default" }), |(key, value)| json!({ key: value }))
    }

    fn user(&self) -> Result<Value> {
        let domain = self.domain(&self.user_domain_id, &self.user_domain_name);
        let mut user =
            reference(&self.user_id, &self.username, domain).context("the credentials have no username")?;
        user["password"] = self.password.clone().map_or_else(|| self.ask_for_password(), Ok)?.into();
        Ok(user)
    }

    fn ask_for_password(&self) -> Result<String> {
        let user = self.username.as_deref().or(self.user_id.as_deref()).unwrap_or_default();
        crate::prompt::secret(&format!(
            "Password of {user} at {}: ",
            self.auth_url.as_deref().unwrap_or_default()
        ))
        .context("the credentials have no password: set OS_PASSWORD, or enter it on a terminal")
    }
}
