//! What happens: checks, changes, and what else they touch.

mod access;
mod application_credentials;
mod assignments;
mod authority;
mod bootstrap;
mod boundaries;
mod catalog;
mod check;
mod credentials;
mod delegation;
mod domain_options;
mod endpoint_filters;
mod factors;
mod federation;
mod groups;
mod limits;
mod lockouts;
mod login;
mod oauth1;
mod operators;
mod password_policy;
mod passwords;
mod projects;
mod resource;
mod roles;
mod trusts;
mod users;

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use futures_util::future::BoxFuture;
use kodiak_service::Result;
use kodiak_service::db::{Connection, Database, Write, row};
use kodiak_service::{heartbeat, values};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

pub use access::NamedAssignment;
pub use application_credentials::{NewCredential, end_with_roles};
pub use assignments::{Assignments, Listed};
pub use authority::ALLOW_EXPIRED;
pub use boundaries::Effect;
pub use delegation::{RoleReference, check_unrestricted};
pub use domain_options::{Part, default_options};
pub use endpoint_filters::Given;
pub use factors::{Login, Receipt, suffice};
pub use federation::federated_user_id;
pub use limits::MODEL;
pub use login::LoginRequest;
pub use oauth1::{AccessToken, Granted};
pub use operators::OperatorUser;
pub use resource::{Resource, insert, update};
pub use trusts::NewTrust;

pub use crate::store::assignments::AssignmentQuery;

use crate::directory::Directories;
use crate::federation::OpenId;
use crate::store::MIGRATIONS;
use crate::tokens::{Event, Events, TokenKeys, Vault};
use crate::{CatalogEntry, Settings};
use authority::Askers;
use credentials::AccessKeys;
use passwords::Passwords;

/// How often keys and events are looked after.
const UPKEEP: Duration = Duration::from_secs(600);
/// How much longer than an identity provider says its users may be in a group.
const CONFIRMED: Duration = Duration::from_secs(5);
/// How often an instance checks whether the database has lost revocations, even if it serves no requests.
const RESTORE: Duration = Duration::from_secs(5);

/// Keystone's state. Clones are the same one.
#[derive(Clone)]
pub struct Identity(Arc<Parts>);

/// What the managers share.
pub struct Parts {
    pub(crate) settings: Settings,
    pub(crate) db: Database,
    pub(crate) vault: Vault,
    pub(crate) keys: TokenKeys,
    pub(crate) events: Events,
    pub(crate) passwords: Passwords,
    pub(crate) directories: Directories,
    pub(crate) openid: OpenId,
    pub(crate) policy: password_policy::Policy,
    askers: Askers,
    access_keys: AccessKeys,
    catalog: ArcSwapOption<catalog::Cached>,
    /// A region, and the URLs that this instance reports for it.
    preferred: OnceLock<(String, Vec<CatalogEntry>, &'static [&'static str])>,
}

impl Deref for Identity {
    type Target = Parts;

    fn deref(&self) -> &Parts {
        &self.0
    }
}

impl Identity {
    /// Opens it over the database of the control plane.
    pub async fn open(settings: Settings, db: Database) -> Result<Identity> {
        db.migrate("identity", MIGRATIONS).await?;
        let sealed = row(&mut *db.read().await?, "SELECT id FROM token_keys LIMIT 1", values![]).await?;
        let path = &settings.master_key;
        let vault = Vault::open(path, sealed.is_none()).map_err(|error| {
            kodiak_service::Error::internal(format!("cannot use the master key {}: {error}", path.display()))
        })?;
        let identity = Identity(Arc::new(Parts {
            keys: TokenKeys::open(&db, &vault).await?,
            events: Events::open(&db).await?,
            passwords: Passwords::new(&settings.passwords)?,
            directories: Directories::new(&settings.directories)?,
            openid: OpenId::new(&settings.openid)?,
            policy: password_policy::Policy::new(&settings.password_policy)?,
            askers: Askers::new(),
            access_keys: AccessKeys::new(),
            catalog: ArcSwapOption::empty(),
            preferred: OnceLock::new(),
            settings,
            db,
            vault,
        }));
        identity.make_directory_domains().await?;
        Ok(identity)
    }

    /// Rotates keys, forgets what is over, and compares domains with their directories, until `stop` changes.
    pub fn background(self, stop: watch::Receiver<bool>) -> BoxFuture<'static, ()> {
        Box::pin(self.look_after(stop))
    }

    async fn look_after(self, mut stop: watch::Receiver<bool>) {
        let mut directories = JoinSet::new();
        for domain in self.directories.domains() {
            directories.spawn(self.clone().keep_refreshed(domain.clone()));
        }
        directories.spawn(self.clone().keep_stored_refreshed());
        let restore = || self.events.restore(&self.db);
        let restore = heartbeat::every("restore token revocations", RESTORE, stop.clone(), restore);
        // Shutdown interrupts work that waits for the database.
        tokio::select! {
            _ = stop.changed() => {}
            () = restore => {}
            () = self.expire_regularly() => {}
        }
    }

    async fn expire_regularly(&self) {
        let mut turns = tokio::time::interval(UPKEEP);
        turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut confirmations = tokio::time::interval(CONFIRMED);
        confirmations.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = turns.tick() => self.look_after_keys().await,
                _ = confirmations.tick() => {
                    if let Err(error) = self.end_federated_memberships().await {
                        tracing::warn!(%error, "failed to remove expired federated group memberships");
                    }
                }
            }
        }
    }

    async fn look_after_keys(&self) {
        let life = Duration::from_secs(self.settings.key_life);
        // Another instance may seal with a key until its own next turn.
        let shown = Duration::from_secs(self.settings.token_life) + ALLOW_EXPIRED + 2 * UPKEEP;
        let rotated = self.keys.rotate(&self.db, &self.vault, (life, shown)).await;
        if let Err(error) = rotated.and(self.events.forget(&self.db).await) {
            tracing::warn!(%error, "failed to rotate token keys or prune revocation events");
        }
    }

    /// Begins a change.
    pub(crate) async fn change(&self) -> Result<Change> {
        Ok(Change { db: self.db.write().await?, events: Vec::new(), identity: self.clone() })
    }
}

/// A transaction that tells all instances whose rights it touches.
pub struct Change {
    db: Write,
    events: Vec<Event>,
    identity: Identity,
}

impl Change {
    /// Those that some domains are kept in.
    pub fn directories(&self) -> &Directories {
        &self.identity.directories
    }

    /// Has to be told with the change.
    pub fn tell(&mut self, event: Event) {
        if !self.events.contains(&event) {
            self.events.push(event);
        }
    }

    /// Makes it last, and heeds it here.
    pub async fn commit(mut self) -> Result<()> {
        for event in &self.events {
            Events::record(&mut self.db, event).await?;
        }
        self.db.commit().await?;
        self.events.iter().for_each(|event| self.identity.events.heed(event));
        Ok(())
    }
}

impl Deref for Change {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.db
    }
}

impl DerefMut for Change {
    fn deref_mut(&mut self) -> &mut Connection {
        &mut self.db
    }
}
