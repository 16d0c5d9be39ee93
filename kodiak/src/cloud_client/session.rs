//! A Keystone login, and requests with its token.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::BoxFuture;
use kodiak_launch::{Cloud, Error, Named, Request, Service, Transport};
use kodiak_node::profile::pin::Pin;
use parking_lot::Mutex;
use reqwest::{Client, RequestBuilder, Response, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::profile::{CloudOptions, Profile};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A user's login to one project.
pub struct Session {
    client: Client,
    profile: Profile,
    /// Kept to log in again, because a download can outlast a token.
    auth: Value,
    token: Mutex<String>,
    project: Named,
    catalog: Vec<CatalogEntry>,
}

/// How a client recognises the cloud.
#[derive(Serialize, Deserialize)]
pub struct Trust {
    ca_file: Option<PathBuf>,
    pin: Option<Pin>,
}

impl Trust {
    fn of(profile: &Profile) -> Trust {
        Trust { ca_file: profile.cacert.clone(), pin: profile.pin.clone() }
    }

    pub fn client(&self) -> Result<Client> {
        if let Some(pin) = &self.pin {
            return pin.client(self.ca_file.as_deref());
        }
        // The client's own error would not name the file.
        self.ca_file.as_deref().map(super::read_file).transpose()?;
        let client = kodiak_service::client::client(self.ca_file.as_deref()).ok();
        client.context("cannot load the certificate authority: cacert must be a PEM file")
    }
}

#[derive(Deserialize)]
struct Issued {
    token: Token,
}

#[derive(Deserialize)]
struct Token {
    project: Option<Named>,
    #[serde(default)]
    catalog: Vec<CatalogEntry>,
}

#[derive(Deserialize)]
struct CatalogEntry {
    #[serde(rename = "type")]
    kind: String,
    endpoints: Vec<Endpoint>,
}

#[derive(Deserialize)]
struct Endpoint {
    interface: String,
    region_id: Option<String>,
    url: String,
}

#[derive(Deserialize)]
struct Projects {
    projects: Vec<Named>,
}

/// Sends a request. An error status becomes an error with the service's message.
pub async fn send(request: RequestBuilder) -> Result<Response, Error> {
    let response = request.timeout(TIMEOUT).send().await.map_err(unreachable)?;
    let status = response.status();
    if status.is_success() || status == StatusCode::SWITCHING_PROTOCOLS {
        return Ok(response);
    }
    let fallback = format!("{} returned {status}", response.url());
    let body: Value = response.json().await.unwrap_or_default();
    // Each API nests the message under another key.
    let nested = body.as_object().into_iter().flat_map(|object| object.values());
    let message = std::iter::once(&body).chain(nested).find_map(|it| it["message"].as_str());
    Err(Error::new(status, message.unwrap_or(&fallback)))
}

fn unreachable(error: reqwest::Error) -> Error {
    let origin = error.url().map_or("the cloud".into(), |url| url.origin().ascii_serialization());
    let cause = anyhow::Error::from(error).root_cause().to_string();
    let advice = match cause.contains("UnknownIssuer") {
        true => "Set OS_CACERT, or cacert in clouds.yaml, to the file of the cloud's certificate authority",
        false => "Check the address, and that Kodiak is running",
    };
    Error::new(StatusCode::BAD_GATEWAY, format!("cannot reach {origin}: {cause}. {advice}"))
}

async fn authenticate(client: &Client, profile: &Profile, auth: &Value) -> Result<(String, Token)> {
    let url = profile.identity_url()?;
    let response = match send(client.post(format!("{url}/auth/tokens")).json(&json!({ "auth": auth }))).await
    {
        Err(error) if error.status == StatusCode::UNAUTHORIZED => {
            bail!("{url} refused the login: check the user, the password and the project. {error}")
        }
        other => other?,
    };
    let secret = response.headers().get("x-subject-token").and_then(|it| it.to_str().ok()).map(str::to_owned);
    let secret = secret.with_context(|| format!("{url} sent no token: check auth_url"))?;
    Ok((secret, response.json::<Issued>().await?.token))
}

impl Session {
    pub async fn open(options: &CloudOptions) -> Result<Arc<Session>> {
        Session::open_for("compute", options).await
    }

    /// Logs in, and fails if the cloud lacks `service`.
    pub async fn open_for(service: Service, options: &CloudOptions) -> Result<Arc<Session>> {
        let profile = options.profile()?;
        let client = Trust::of(&profile).client()?;
        let mut auth = profile.token_request()?;
        let (mut secret, mut token) = authenticate(&client, &profile, &auth).await?;
        if let Some(wanted) = &options.project {
            let is_wanted = |project: &Named| project.id == *wanted || project.name == *wanted;
            if !token.project.as_ref().is_some_and(is_wanted) {
                ensure!(
                    profile.pin.is_none(),
                    "a profile works only in the administrators' project. For {wanted:?}, use its clouds.yaml"
                );
                let request = client.get(format!("{}/auth/projects", profile.identity_url()?));
                let Projects { mut projects } =
                    send(request.header("x-auth-token", &secret)).await?.json().await?;
                projects.retain(is_wanted);
                match &projects[..] {
                    [project] => auth["scope"] = json!({ "project": { "id": project.id } }),
                    [] => bail!(
                        "these credentials have no role in a project {wanted:?}: get one, or use its clouds.yaml"
                    ),
                    _ => bail!("several projects are named {wanted:?}: use an id"),
                }
                (secret, token) = authenticate(&client, &profile, &auth).await?;
            }
        }
        let project = token.project.context("the credentials name no project: add --project")?;
        let session =
            Session { client, profile, auth, token: Mutex::new(secret), project, catalog: token.catalog };
        session.endpoint(service)?;
        Ok(Arc::new(session))
    }

    pub fn cloud(self: &Arc<Session>) -> Cloud {
        Cloud::new(self.clone(), &self.project.id)
    }

    pub fn token(&self) -> String {
        self.token.lock().clone()
    }

    pub fn trust(&self) -> Trust {
        Trust::of(&self.profile)
    }

    /// A service's URL, with the API's version.
    pub fn endpoint(&self, service: Service) -> Result<String, Error> {
        let interface = self.profile.interface.as_deref().unwrap_or("public").trim_end_matches("URL");
        let region = self.profile.region_name.as_ref().filter(|region| !region.is_empty());
        let mut endpoints = self.catalog.iter().filter(|it| it.kind == service).flat_map(|it| &it.endpoints);
        let found = endpoints
            .find(|it| it.interface == interface && (region.is_none() || it.region_id.as_ref() == region));
        let endpoint = found.ok_or_else(|| {
            let place = region.map_or("the cloud".into(), |region| format!("the region {region}"));
            let message =
                format!("{place} has no {interface} {service} endpoint: see `kodiak enable --help`");
            Error::new(StatusCode::NOT_FOUND, message)
        })?;
        let version = match service {
            "image" => "/v2",
            "network" => "/v2.0",
            _ => "",
        };
        let url = self.profile.reachable(&endpoint.url);
        let url = url.map_err(|error| Error::new(StatusCode::BAD_GATEWAY, error.to_string()))?;
        Ok(format!("{}{version}", url.trim_end_matches('/').trim_end_matches(version)))
    }

    /// Logs in again. A node's token cannot outlive itself, so the node issues another.
    async fn renew(&self) -> Result<String> {
        let mut auth = self.auth.clone();
        if let Some(folder) = &self.profile.issuer {
            auth["identity"] = Profile::of_node(folder)?.token_request()?["identity"].take();
        }
        Ok(authenticate(&self.client, &self.profile, &auth).await?.0)
    }

    async fn attempt(&self, request: &Request) -> Result<Vec<u8>, Error> {
        let url = self.endpoint(request.service)? + &request.path;
        let mut builder = self.client.request(request.method.clone(), url).query(&request.query);
        let version = if request.service == "block-storage" { "volume 3.71" } else { "compute 2.96" };
        builder = builder.header("x-auth-token", self.token()).header("openstack-api-version", version);
        if let Some(condition) = &request.if_match {
            builder = builder.header("if-match", condition);
        }
        if let Some(body) = &request.body {
            builder = builder.json(body);
        }
        Ok(send(builder).await?.bytes().await.map_err(unreachable)?.into())
    }
}

impl Transport for Session {
    fn offers(&self, service: Service) -> bool {
        self.endpoint(service).is_ok()
    }

    fn exchange(&self, request: Request) -> BoxFuture<'_, Result<Vec<u8>, Error>> {
        Box::pin(async move {
            match self.attempt(&request).await {
                Err(error) if error.status == StatusCode::UNAUTHORIZED => {
                    let secret = self.renew().await.map_err(|_| error)?;
                    *self.token.lock() = secret;
                    self.attempt(&request).await
                }
                other => other,
            }
        })
    }
}
