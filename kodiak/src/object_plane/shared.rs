//! What all members of a cluster have alike beside the map: the placement key, the users, and where identity has its state.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use anyhow::{Context, Result};
use kodiak_auth::{FixedUser, Secret};
use serde::{Deserialize, Serialize};

use crate::data;
use crate::settings::Settings;

/// It holds secrets: it is sent to machines that are admitted, and to nobody else.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Shared {
    /// Hex digits of the key that places names.
    pub placement_key: String,
    /// The users.
    #[serde(default, rename = "user")]
    pub users: Vec<FixedUser>,
    /// Identity, if each member serves it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<SharedIdentity>,
}

/// What an instance of identity needs to be one with the others.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SharedIdentity {
    /// `postgres://…`, which all members reach.
    pub database: Secret,
    /// Hex digits of the key that seals the secrets in it.
    pub master_key: Secret,
    /// Its settings: each member serves it at the port that they say, at its own address.
    pub settings: kodiak_identity::Settings,
}

impl SharedIdentity {
    /// What this machine has, if others could take part in it.
    fn of(settings: &Settings) -> Result<Option<SharedIdentity>> {
        let (Some(own), Some(database)) = (&settings.identity, &settings.database.url) else {
            return Ok(None);
        };
        if !own.master_key.exists() {
            // The first start makes it.
            return Ok(None);
        }
        let master_key = Secret::new(read_key(&own.master_key)?);
        Ok(Some(SharedIdentity::new(database.clone(), master_key, own.clone())))
    }

    /// With the settings of one member, but for what is its own.
    pub fn new(database: Secret, master_key: Secret, own: kodiak_identity::Settings) -> SharedIdentity {
        let listen = SocketAddr::from((Ipv4Addr::UNSPECIFIED, own.listen.port()));
        let settings = kodiak_identity::Settings { listen, master_key: data::IDENTITY_KEY.into(), ..own };
        SharedIdentity { database, master_key, settings }
    }

    /// Makes it a part of a new member's configuration, whose clients come to `listen`.
    pub fn adopt(self, folder: &Path, listen: SocketAddr, settings: &mut Settings) -> Result<()> {
        data::write_secret(&folder.join(data::IDENTITY_KEY), self.master_key.expose().as_bytes())?;
        settings.database.url = Some(self.database);
        let listen = SocketAddr::new(listen.ip(), self.settings.listen.port());
        settings.identity = Some(kodiak_identity::Settings { listen, ..self.settings });
        Ok(())
    }
}

fn read_key(path: &Path) -> Result<String> {
    let key = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    Ok(key.trim().to_owned())
}

impl Shared {
    /// What this machine has.
    pub fn of(settings: &Settings) -> Result<Shared> {
        let placement_key = read_key(&settings.cluster.placement_key)?;
        let mut users = settings.users.clone();
        // Members compare what they have: the order says nothing.
        users.sort_by(|a, b| (&a.account, &a.name).cmp(&(&b.account, &b.name)));
        Ok(Shared { placement_key, users, identity: SharedIdentity::of(settings)? })
    }

    /// For sending.
    pub fn text(&self) -> Result<String> {
        toml::to_string(self).context("cannot serialize the shared cluster settings")
    }

    /// As it was sent.
    pub fn parse(text: &str) -> Result<Shared> {
        toml::from_str(text).context("cannot parse the shared settings sent by the cluster")
    }
}
