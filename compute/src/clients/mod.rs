//! The other services, through their public APIs.

pub mod images;
pub mod networks;
pub mod volumes;

use kodiak_service::peer::{Peer, PeerRequest};
use kodiak_service::{Error, Result};

use crate::model::server::Server;
use images::Images;
use networks::Networks;
use volumes::Volumes;

#[derive(Clone)]
pub struct Clients {
    pub images: Images,
    volumes: Option<Volumes>,
    networks: Option<Networks>,
}

impl Clients {
    pub fn new(image: Peer, volume: Option<Peer>, network: Option<Peer>) -> Clients {
        Clients { images: Images(image), volumes: volume.map(Volumes), networks: network.map(Networks) }
    }

    pub fn volumes(&self) -> Result<&Volumes> {
        self.volumes.as_ref().ok_or_else(|| Error::invalid("This cloud has no volume service."))
    }

    pub fn networks(&self) -> Result<&Networks> {
        self.networks.as_ref().ok_or_else(|| Error::invalid("This cloud has no network service."))
    }
}

/// A project's limit and usage of one resource.
#[derive(serde::Deserialize)]
pub struct Quota {
    pub limit: i64,
    #[serde(alias = "in_use")]
    pub used: i64,
}

/// The permissions that a call is made with.
#[derive(Clone, Copy)]
pub enum Acting<'a> {
    /// Those of a user's token.
    User(&'a str),
    /// Those of a member of the server's project, for work that outlasts the user's token.
    OwnerOf(&'a Server),
    /// The same, for work that outlasts the server.
    Member { project: &'a str, user: &'a str },
    /// An administrator's.
    Service,
}

impl Acting<'_> {
    fn sign(self, request: PeerRequest<'_>) -> PeerRequest<'_> {
        match self {
            Acting::User(token) => request.as_user(token),
            Acting::OwnerOf(server) => request.on_behalf_of(&server.project_id, &server.user_id),
            Acting::Member { project, user } => request.on_behalf_of(project, user),
            Acting::Service => request,
        }
    }
}

/// Takes the one member out of a response such as `{"port": {…}}`, ignoring links.
async fn unwrap<T: serde::de::DeserializeOwned>(request: PeerRequest<'_>, name: &str) -> Result<T> {
    let mut body: serde_json::Value = request.receive().await?;
    serde_json::from_value(body.get_mut(name).map(serde_json::Value::take).unwrap_or_default())
        .map_err(Error::internal)
}
