//! Identity providers, mappings, and the protocols between them.

use kodiak_service::db::{Connection, Record, Select, execute};
use kodiak_service::page::{Filter, Query};
use kodiak_service::{Error, Result, values};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::resource::{check_name, insert};
use super::{Change, Identity, Resource};
use crate::federation;
use crate::model::{Domain, IdentityProvider, Mapping, Protocol, User, new_id};
use crate::tokens::Event;

/// The values of `remote_id_attribute` that mean the `iss` claim, or the default.
const ISSUER_ATTRIBUTES: [&str; 6] =
    ["", "iss", "OIDC-iss", "OIDC_CLAIM_iss", "HTTP_OIDC_ISS", "HTTP_OIDC_CLAIM_ISS"];

/// The ID of the user whom a provider knows by `unique_id`.
pub fn federated_user_id(provider: &str, protocol: &str, unique_id: &str) -> String {
    hex::encode(Sha256::digest(format!("{provider}\0{protocol}\0{unique_id}")))
}

impl Identity {
    /// Applies the filters `idp_id`, `protocol_id` and `unique_id` to a list of users.
    ///
    /// A user's protocol and unique ID are stored only as a part of the user's ID, so `protocol_id` alone cannot filter.
    pub(crate) async fn federated_users(&self, query: &Query) -> Result<Select<User>> {
        let (provider, protocol) = (query.one("idp_id")?, query.one("protocol_id")?);
        let mut select = Select::<User>::new();
        if let Some(provider) = provider {
            select =
                select.and("id IN (SELECT user_id FROM federated_users WHERE idp_id = ?)", values![provider]);
        }
        match (query.one("unique_id")?, protocol) {
            (None, None) => Ok(select),
            (None, Some(_)) => Err(Error::invalid(
                "The query parameter 'protocol_id' is supported only with 'unique_id'. Add that, or filter by 'idp_id'.",
            )),
            (Some(unique_id), _) => {
                let mut protocols = self.all(Select::<Protocol>::new()).await?;
                protocols.retain(|known| protocol.is_none_or(|name| known.name() == name));
                let ids =
                    protocols.iter().map(|known| federated_user_id(&known.idp_id, known.name(), unique_id));
                Ok(select.one_of("id", ids))
            }
        }
    }
}

impl Resource for IdentityProvider {
    const KIND: &'static str = "identity_provider";
    const PLURAL: &'static str = "identity_providers";
    const FILTERS: &'static [Filter] = &[Filter::text("id"), Filter::flag("enabled")];

    fn fresh(_domain: &str) -> Value {
        json!({ "id": new_id() })
    }

    fn path(&self) -> String {
        format!("OS-FEDERATION/identity_providers/{}", self.id)
    }

    async fn check(&mut self, before: Option<&IdentityProvider>, db: &mut Change) -> Result<()> {
        check_name("Identity provider", &self.id, 64)?;
        if self.authorization_ttl.is_some_and(|minutes| minutes < 0) {
            return Err(Error::invalid("Invalid input for field 'authorization_ttl': must not be negative."));
        }
        for other in Select::<IdentityProvider>::new().all(db).await? {
            let both = other.remote_ids.iter().find(|id| self.remote_ids.contains(id));
            if let Some(remote_id) = both.filter(|_| other.id != self.id) {
                return Err(Error::Conflict(format!(
                    "Duplicate remote ID: {remote_id} is already used by identity provider {}.",
                    other.id
                )));
            }
        }
        match before {
            Some(before) if before.domain_id != self.domain_id => {
                Err(Error::invalid("Cannot change Domain ID"))
            }
            Some(before) if before.enabled && !self.enabled => end_tokens(db, &self.id).await,
            Some(_) => Ok(()),
            None => self.settle(db).await,
        }
    }

    /// Its users stay, and can no longer log in by it.
    async fn clear(&self, db: &mut Change) -> Result<()> {
        end_tokens(db, &self.id).await
    }

    fn touches(&self, new: bool) -> Option<Event> {
        (!new).then_some(Event::Everybody)
    }
}

impl IdentityProvider {
    /// Its users get a domain of their own if none is named.
    async fn settle(&mut self, db: &mut Change) -> Result<()> {
        if !self.domain_id.is_empty() {
            let found = Domain::get(db, &self.domain_id).await?;
            return found.map(drop).ok_or_else(|| Error::not_found("domain", &self.domain_id));
        }
        let (id, description) = (new_id(), format!("Users of the identity provider {}", self.id));
        let domain = json!({ "id": id, "name": id, "description": description });
        insert(serde_json::from_value::<Domain>(domain).map_err(Error::internal)?, db).await?;
        self.domain_id = id;
        Ok(())
    }
}

async fn end_tokens(db: &mut Connection, provider: &str) -> Result<()> {
    let sql = "UPDATE logins SET generation = generation + 1
        WHERE user_id IN (SELECT user_id FROM federated_users WHERE idp_id = $1)";
    execute(db, sql, values![provider]).await?;
    Ok(())
}

impl Resource for Mapping {
    const KIND: &'static str = "mapping";
    const PLURAL: &'static str = "mappings";
    const FILTERS: &'static [Filter] = &[Filter::text("id")];

    fn fresh(_domain: &str) -> Value {
        json!({ "id": new_id() })
    }

    fn path(&self) -> String {
        format!("OS-FEDERATION/mappings/{}", self.id)
    }

    async fn check(&mut self, _before: Option<&Mapping>, _db: &mut Change) -> Result<()> {
        check_name("Mapping", &self.id, 64)?;
        if self.schema_version != "1.0" {
            return Err(Error::invalid("Invalid input for field 'schema_version': only 1.0 is supported."));
        }
        federation::parse(&self.rules).map(drop)
    }

    async fn clear(&self, db: &mut Change) -> Result<()> {
        match Select::<Protocol>::new().equal("mapping_id", &self.id).first(db).await? {
            None => Ok(()),
            Some(user) => {
                Err(Error::Refused(format!("Mapping {} is in use by protocol {}.", self.id, user.id)))
            }
        }
    }
}

impl Resource for Protocol {
    const KIND: &'static str = "protocol";
    const PLURAL: &'static str = "protocols";
    const FILTERS: &'static [Filter] = &[];

    fn path(&self) -> String {
        format!("OS-FEDERATION/identity_providers/{}/protocols/{}", self.idp_id, self.name())
    }

    /// By its own name alone: the path says whose it is.
    fn shown(&self) -> serde_json::Result<Value> {
        let mut shown = serde_json::to_value(self)?;
        shown["id"] = self.name().into();
        shown["idp_id"] = self.idp_id.as_str().into();
        Ok(shown)
    }

    async fn check(&mut self, before: Option<&Protocol>, db: &mut Change) -> Result<()> {
        check_name("Protocol", self.name(), 64)?;
        let is_changed = before.is_none_or(|before| before.remote_id_attribute != self.remote_id_attribute);
        if let Some(attribute) = self.remote_id_attribute.as_ref().filter(|_| is_changed)
            && !ISSUER_ATTRIBUTES.iter().any(|issuer| issuer.eq_ignore_ascii_case(attribute))
        {
            return Err(Error::invalid(format!(
                "Invalid input for field 'remote_id_attribute': {attribute:?}. A provider is identified by \
                 the issuer of its tokens. Remove the field, or set it to HTTP_OIDC_ISS."
            )));
        }
        if IdentityProvider::get(db, &self.idp_id).await?.is_none() {
            return Err(Error::not_found("identity provider", &self.idp_id));
        }
        match Mapping::get(db, &self.mapping_id).await? {
            Some(_) => Ok(()),
            None => Err(Error::invalid(format!("Could not find mapping: {}.", self.mapping_id))),
        }
    }
}

impl Protocol {
    /// What paths and clients call it.
    pub fn name(&self) -> &str {
        self.id.rsplit('/').next().unwrap_or_default()
    }
}
