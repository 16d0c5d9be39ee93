//! What a new cloud has before anybody can log in.

use futures_util::future::BoxFuture;
use kodiak_auth::Secret;
use kodiak_service::Result;
use kodiak_service::db::{Connection, Record, Select};
use rand::Rng;
use serde_json::{Value, json};

use super::resource::insert;
use super::{Change, Identity, Resource};
use crate::model::{
    Actor, Assignment, DEFAULT_DOMAIN, Domain, Endpoint, Place, Project, Region, Role, Service, User, new_id,
};
use crate::settings::{Bootstrap, CatalogEntry};
use crate::store::{access, logins};
use crate::tokens::Event;

/// Those that no other role has too: of services, and of who administrates all accounts of the object store.
const APART: [&str; 2] = ["service", "ResellerAdmin"];
/// Each role has those after it too.
const ROLES: [&str; 4] = ["admin", "manager", "member", "reader"];

impl Identity {
    /// Makes what is missing: the domain `default`, the project and the user `admin`, roles, a region, the catalog. What is
    /// there stays as it is, but that endpoints get the addresses that are given. The password is returned if the user is
    /// new.
    pub fn bootstrap<'a>(&'a self, wanted: &'a Bootstrap) -> BoxFuture<'a, Result<Option<Secret>>> {
        Box::pin(self.begin(wanted))
    }

    /// The id of the administrators' project, if it exists.
    pub fn admin_project_id(&self) -> BoxFuture<'_, Result<Option<String>>> {
        Box::pin(async {
            let wanted = json!({ "name": self.settings.admin_project, "domain_id": DEFAULT_DOMAIN });
            Ok(by_name::<Project>(&mut *self.db.read().await?, &wanted).await?.map(|project| project.id))
        })
    }

    async fn begin(&self, wanted: &Bootstrap) -> Result<Option<Secret>> {
        let password = wanted.password.clone().unwrap_or_else(random_password);
        let in_default = |name: &str| json!({ "id": new_id(), "name": name, "domain_id": DEFAULT_DOMAIN });
        let known = by_name::<User>(&mut *self.db.read().await?, &in_default("admin")).await?.is_some();
        // Before others have to wait for us.
        let hash = if known { None } else { Some(self.passwords.hash(&password).await?) };
        let mut db = self.change().await?;
        if Domain::get(&mut db, DEFAULT_DOMAIN).await?.is_none() {
            let domain =
                json!({ "id": DEFAULT_DOMAIN, "name": "Default", "description": "The default domain" });
            insert(made::<Domain>(domain)?, &mut db).await?;
        }
        let (project, _) =
            found_or_made::<Project>(&mut db, in_default(&self.settings.admin_project)).await?;
        let (user, new) = found_or_made::<User>(&mut db, in_default("admin")).await?;
        if new {
            logins::set_password(&mut db, &user.id, hash.as_deref()).await?;
        }
        let admin = roles(&mut db).await?;
        for place in [Place::Project(project.id), Place::System] {
            let actor = Actor::User(user.id.clone());
            let assignment = Assignment { actor, place, role_id: admin.clone(), inherited: false };
            if access::assign(&mut db, &assignment).await? {
                db.tell(Event::User(user.id.clone()));
            }
        }
        for entry in &wanted.catalog {
            publish(&mut db, &wanted.region, entry).await?;
        }
        // A start at which nothing is missing writes nothing: it works on a full disk.
        db.commit().await?;
        Ok(new.then_some(password))
    }
}

impl Identity {
    /// Makes the domains that are kept in directories, where they are missing.
    pub(super) async fn make_directory_domains(&self) -> Result<()> {
        for id in self.directories.domains() {
            if Domain::get(&mut *self.db.read().await?, id).await?.is_none() {
                self.create(made::<Domain>(json!({ "id": id, "name": id }))?).await?;
            }
        }
        Ok(())
    }
}

/// Makes the roles; the id of `admin`.
async fn roles(db: &mut Change) -> Result<String> {
    for name in APART {
        found_or_made::<Role>(db, json!({ "id": new_id(), "name": name })).await?;
    }
    let mut ids = Vec::new();
    for name in ROLES {
        ids.push(found_or_made::<Role>(db, json!({ "id": new_id(), "name": name })).await?.0.id);
    }
    for pair in ids.windows(2) {
        if access::imply(db, &pair[0], &pair[1]).await? {
            db.tell(Event::Everybody);
        }
    }
    Ok(ids.swap_remove(0))
}

/// Puts a service into the catalog.
async fn publish(db: &mut Change, region: &str, entry: &CatalogEntry) -> Result<()> {
    if Region::get(db, region).await?.is_none() {
        insert(made::<Region>(json!({ "id": region }))?, db).await?;
    }
    let known = Select::<Service>::new().equal("kind", entry.kind).first(db).await?;
    let service = match known {
        Some(service) => service,
        None => {
            let service = json!({ "id": new_id(), "type": entry.kind, "name": entry.name });
            insert(made::<Service>(service)?, db).await?
        }
    };
    for interface in ["public", "internal", "admin"] {
        let known = Select::<Endpoint>::new().equal("service_id", &service.id).equal("region_id", region);
        match known.equal("interface", interface).first(db).await? {
            Some(mut endpoint) if endpoint.url != entry.url => {
                endpoint.url.clone_from(&entry.url);
                endpoint.update(db).await?;
                db.tell(Event::Everybody);
            }
            Some(_) => {}
            None => {
                let endpoint = json!({
                    "id": new_id(), "service_id": service.id, "region_id": region, "interface": interface,
                    "url": entry.url,
                });
                insert(made::<Endpoint>(endpoint)?, db).await?;
            }
        }
    }
    Ok(())
}

fn made<R: Resource>(attributes: Value) -> Result<R> {
    serde_json::from_value(attributes).map_err(kodiak_service::Error::internal)
}

/// The one of this name, or a new one, and whether it is new.
async fn found_or_made<R: Resource>(db: &mut Change, attributes: Value) -> Result<(R, bool)> {
    match by_name::<R>(db, &attributes).await? {
        Some(found) => Ok((found, false)),
        None => Ok((insert(made(attributes)?, db).await?, true)),
    }
}

async fn by_name<R: Resource>(db: &mut Connection, attributes: &Value) -> Result<Option<R>> {
    let name = attributes["name"].as_str().unwrap_or_default();
    let select = Select::new().equal("name", name);
    let select = match attributes["domain_id"].as_str() {
        Some(domain) => select.equal("domain_id", domain),
        None => select.and("domain_id IS NULL", Vec::new()),
    };
    Ok(select.first(db).await?)
}

/// 160 bits that can be read and typed.
fn random_password() -> Secret {
    const LETTERS: &[u8; 32] = b"abcdefghijkmnpqrstuvwxyz23456789";
    let mut bytes = [0; 32];
    rand::rng().fill_bytes(&mut bytes);
    Secret::new(bytes.map(|byte| char::from(LETTERS[usize::from(byte % 32)])).iter().collect::<String>())
}
