//! Finds the user's credentials: in `clouds.yaml`, in `OS_*` variables, or in this node's data directory.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use kodiak_node::config::data;
use serde::Deserialize;
use serde_json::{Value, json};

/// The cloud's name in the files that Kodiak writes.
const DEFAULT_CLOUD: &str = "kodiak";

/// The options that select a cloud.
#[derive(Args, Debug)]
#[command(next_help_heading = "Cloud")]
pub struct CloudOptions {
    /// A cloud in clouds.yaml. Default: the OS_* variables, then the cloud named kodiak, then this node.
    #[arg(long, env = "OS_CLOUD", value_name = "NAME")]
    pub os_cloud: Option<String>,
    /// Name or id of the project. Default: that of the credentials.
    #[arg(long)]
    pub project: Option<String>,
    /// Use the administrator's credentials in this data directory.
    #[arg(long)]
    pub data: Option<PathBuf>,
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

impl CloudOptions {
    pub fn profile(&self) -> Result<Profile> {
        if let Some(folder) = &self.data {
            return Profile::in_file(&folder.join("clouds.yaml"), DEFAULT_CLOUD);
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

    fn named(name: &str) -> Result<Profile> {
        let node =
            variable("KODIAK_DATA").map_or_else(data::default_folder, PathBuf::from).join("clouds.yaml");
        let mut profile = match variable("OS_CLIENT_CONFIG_FILE") {
            Some(file) => Profile::in_file(Path::new(&file), name)?,
            None => search([search_path("clouds"), vec![node]].concat(), name)?.with_context(|| {
                format!(
                    "found no credentials for the cloud {name:?}: download clouds.yaml from the dashboard's Account \
                     page to ~/.config/openstack/, set the OS_* variables, or use --os-cloud or --data"
                )
            })?,
        };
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
        Ok(format!("{}/v3", url.trim().trim_end_matches('/').trim_end_matches("/v3")))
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
