//! Stored secrets, and the access keys of EC2's and S3's APIs, which are some of them.

use std::sync::Arc;

use kodiak_auth::Secret;
use kodiak_service::body::{Attributes, overlay};
use kodiak_service::clock::Timestamp;
use kodiak_service::context::{AccessKey, Token};
use kodiak_service::db::{Record, Select, row};
use kodiak_service::page::{Filter, Page, Query};
use kodiak_service::policy::Target;
use kodiak_service::{Error, Result, values};
use quick_cache::sync::Cache;
use rand::Rng;

use super::resource::insert;
use super::{Change, Identity, Resource};
use crate::drivers::{self, signature};
use crate::model::{Credential, Ec2Key, Project, ScopeId, User, new_id};
use crate::store::logins;
use crate::tokens::{Claims, Event};

/// Most credentials of one user.
const MAX_CREDENTIALS: i64 = 1_000;
/// Access keys that are remembered.
const REMEMBERED: usize = 100_000;

impl Resource for Credential {
    const KIND: &'static str = "credential";
    const PLURAL: &'static str = "credentials";
    const FILTERS: &'static [Filter] = &[Filter::text("user_id"), Filter::text("type").column("kind")];

    fn target(&self) -> Target {
        let mut target = vec![("target.credential.user_id", self.user_id.clone())];
        target.extend(self.project_id.clone().map(|project| ("target.credential.project_id", project)));
        target
    }

    async fn check(&mut self, before: Option<&Credential>, db: &mut Change) -> Result<()> {
        if User::get(db, &self.user_id).await?.is_none() {
            return Err(Error::not_found("user", &self.user_id));
        }
        if let Some(project) = &self.project_id
            && Project::get(db, project).await?.is_none()
        {
            return Err(Error::not_found("project", project));
        }
        if before.is_some_and(|before| before.user_id == self.user_id) {
            return Ok(());
        }
        let count = "SELECT COUNT(*) AS count FROM credentials WHERE user_id = $1";
        let count: i64 =
            row(db, count, values![self.user_id]).await?.map_or(Ok(0), |row| row.get("count"))?;
        if count >= MAX_CREDENTIALS {
            return Err(Error::Refused(format!("A user can have at most {MAX_CREDENTIALS} credentials.")));
        }
        Ok(())
    }

    fn touches(&self, new: bool) -> Option<Event> {
        (!new).then(|| Event::Credential(self.id.clone()))
    }
}

impl Credential {
    /// The key pair that it holds, if it is one.
    pub fn key(&self) -> Result<Ec2Key> {
        serde_json::from_str(&self.blob).map_err(|_| {
            Error::invalid("Invalid blob in credential: must be JSON with 'access' and 'secret'.")
        })
    }

    /// An EC2 key is a whole one.
    fn check_key(&self) -> Result<()> {
        if self.kind == Ec2Key::KIND {
            self.key()?;
            if self.project_id.is_none() {
                return Err(Error::invalid("'project_id' is a required property of EC2 credentials"));
            }
        }
        Ok(())
    }
}

/// A key as it was at an epoch of the events.
struct Remembered {
    epoch: (u64, u64),
    user: String,
    project: String,
    secret: Secret,
}

/// Access keys that were looked up, by the ids of their credentials.
pub struct AccessKeys(Cache<String, Arc<Remembered>>);

impl AccessKeys {
    /// None yet.
    pub fn new() -> AccessKeys {
        AccessKeys(Cache::new(REMEMBERED))
    }
}

impl Identity {
    /// A credential with what it holds.
    pub async fn credential(&self, id: &str) -> Result<Credential> {
        self.opened(self.get(id).await?)
    }

    /// A page of them.
    pub async fn credentials(&self, query: &Query, select: Select<Credential>) -> Result<Page<Credential>> {
        let Page { items, next } = self.list(query, select).await?;
        let items = items.into_iter().map(|credential| self.opened(credential)).collect::<Result<_>>()?;
        Ok(Page { items, next })
    }

    /// Stores a new one. An EC2 key is found by its access key, so that is its id.
    pub async fn create_credential(&self, mut credential: Credential) -> Result<Credential> {
        credential.check_key()?;
        if credential.kind == Ec2Key::KIND {
            credential.id = Ec2Key::id(&credential.key()?.access);
        }
        let mut db = self.change().await?;
        insert(self.sealed(&credential)?, &mut db).await?;
        db.commit().await?;
        Ok(credential)
    }

    /// Makes a key pair with which a user signs requests to one of their projects.
    pub async fn create_key(&self, user_id: String, project_id: String) -> Result<Credential> {
        let mut secret = [0; 20];
        rand::rng().fill_bytes(&mut secret);
        let key = Ec2Key { access: new_id(), secret: Secret::new(hex::encode(secret)) };
        self.create_credential(Credential {
            id: String::new(),
            user_id,
            project_id: Some(project_id),
            kind: Ec2Key::KIND.into(),
            blob: serde_json::to_string(&key).map_err(Error::internal)?,
            extra: Attributes::new(),
        })
        .await
    }

    /// Changes the attributes that are given. The id stays, as in Keystone: an EC2 key that gets another access key is good
    /// for nothing.
    pub async fn update_credential(&self, id: &str, given: Attributes) -> Result<Credential> {
        let mut db = self.change().await?;
        let before = Credential::get(&mut db, id).await?.ok_or_else(|| Error::not_found("credential", id))?;
        let before = self.opened(before)?;
        let mut after: Credential = overlay(serde_json::to_value(&before).map_err(Error::internal)?, given)?;
        if after.id != id {
            return Err(Error::invalid("Cannot change credential ID"));
        }
        after.extra.remove("links");
        after.check_key()?;
        after.check(Some(&before), &mut db).await?;
        self.sealed(&after)?.update(&mut db).await?;
        db.tell(Event::Credential(id.to_owned()));
        db.commit().await?;
        Ok(after)
    }

    /// An access key and who signs with it. Costs no query unless the key or the rights of its user have changed.
    pub async fn access_key(&self, access: &str) -> Result<AccessKey> {
        self.events.catch_up(&self.db).await?;
        let key = self.remembered_key(access).await?;
        let asker =
            self.remembered(&key.user, &ScopeId::Project(key.project.clone()), None).await?.asker.clone();
        Ok(AccessKey { secret: key.secret.clone(), asker })
    }

    async fn remembered_key(&self, access: &str) -> Result<Arc<Remembered>> {
        let id = Ec2Key::id(access);
        let epoch = self.events.epoch(&id);
        if let Some(known) = self.access_keys.0.get(&id).filter(|known| known.epoch == epoch) {
            return Ok(known);
        }
        let found = Credential::get(&mut *self.db.read().await?, &id).await?;
        let found = found.filter(|found| found.kind == Ec2Key::KIND).ok_or(Error::Unauthenticated)?;
        let credential = self.opened(found)?;
        let key = credential.key()?;
        let project = credential.project_id.filter(|_| key.access == access).ok_or(Error::Unauthenticated)?;
        let known = Arc::new(Remembered { epoch, user: credential.user_id, project, secret: key.secret });
        self.access_keys.0.insert(id, known.clone());
        Ok(known)
    }

    /// A token for who has signed a request, as a service tells that got it.
    pub async fn login_signed(&self, signed: &impl signature::Signed) -> Result<(String, Token)> {
        let key = self.access_key(signed.access()).await?;
        if !signed.is_signed_with(&key.secret, Timestamp::now())? {
            return Err(Error::Unauthenticated);
        }
        let key = self.remembered_key(signed.access()).await?;
        let login = logins::login(&mut *self.db.read().await?, &key.user).await?;
        let login = login.filter(|login| login.enabled).ok_or(Error::Unauthenticated)?;
        let claims = self.claims_for(&login, drivers::bit("ec2credential"), None);
        self.issue(Claims { scope: ScopeId::Project(key.project.clone()), ..claims }).await
    }

    fn sealed(&self, credential: &Credential) -> Result<Credential> {
        let blob = self.vault.seal(&purpose(&credential.id), credential.blob.as_bytes())?;
        Ok(Credential { blob, ..credential.clone() })
    }

    /// With what it holds.
    pub(crate) fn opened(&self, credential: Credential) -> Result<Credential> {
        let blob = self.vault.unseal(&purpose(&credential.id), &credential.blob)?;
        let blob = std::str::from_utf8(&blob).map_err(Error::internal)?.to_owned();
        Ok(Credential { blob, ..credential })
    }
}

fn purpose(id: &str) -> String {
    format!("credential {id}")
}
