//! Users, roles, access keys and sessions: the logic of AWS's IAM and STS APIs, and Kodiak's limited and admin keys.
//!
//! [`Iam`] keeps them in the store, which it uses as any caller does. It verifies no signature and reads no request body.
//!
//! `wire` reads parameters and writes responses. `api` changes an account's `records`, which `accounts` stores and caches.
//! `sts` issues the session tokens of `token`, and `credentials` turns keys and tokens into callers for
//! [`kodiak_store::access`].

// Proving that the nested futures are `Send` exceeds the default.
#![recursion_limit = "256"]
#![expect(missing_docs, reason = "most items are public only for kodiak-proxy")]

pub mod accounts;
pub mod admin_keys;
pub mod api;
mod check;
pub mod credentials;
pub mod fuzzing;
mod holder;
pub mod import;
mod keys;
pub mod ledger;
pub mod limited;
mod principals;
pub mod records;
mod rotation;
mod session_request;
pub mod sts;
mod token;
mod web;
pub mod wire;

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};

use kodiak_auth::{Authenticator, Secret};
use kodiak_aws::S3Error;
use kodiak_store::policy::{Identity, member_arn};
use kodiak_store::store::SharedStore;

pub use holder::Holder;
pub use keys::Keys;
use records::{KeyVersion, account_of_key};
use rotation::OldKey;
pub use session_request::HOUR;
pub use web::{Issuers, WebTokenError};

/// The longest policy document, percent-encoded, and the other parameters.
pub const MAX_BODY: usize = 512 << 10;

type Result<T = ()> = std::result::Result<T, S3Error>;

/// The identities of one store, with this node's caches.
pub struct Iam {
    store: SharedStore,
    /// Knows the configured users and EC2 credentials.
    authenticator: Arc<dyn Authenticator>,
    /// The value of `aws:RequestedRegion` in trust policies.
    region: String,
    initial_keys: OnceLock<Arc<Keys>>,
    /// By the ID of their version.
    rotated_keys: parking_lot::RwLock<HashMap<String, Arc<Keys>>>,
    /// The access keys of configured users.
    reserved_keys: OnceLock<BTreeSet<String>>,
    accounts: accounts::Cache,
    /// The last copy of the index of imported keys, if there are any.
    key_index: arc_swap::ArcSwapOption<accounts::Account>,
    sessions: credentials::SessionCache,
    issuers: OnceLock<Arc<dyn Issuers>>,
    /// When each admin key was last used on this node, until that is stored.
    admin_key_uses: parking_lot::Mutex<HashMap<String, u64>>,
}

impl Iam {
    pub fn new(store: SharedStore, authenticator: Arc<dyn Authenticator>, region: String) -> Iam {
        Iam {
            store,
            authenticator,
            region,
            initial_keys: Default::default(),
            rotated_keys: Default::default(),
            reserved_keys: Default::default(),
            accounts: Default::default(),
            key_index: Default::default(),
            sessions: Default::default(),
            issuers: Default::default(),
            admin_key_uses: Default::default(),
        }
    }

    pub fn enable(&self, cluster_secret: &[u8; 32]) {
        self.initial_keys.get_or_init(|| Arc::new(Keys::derive(cluster_secret)));
    }

    fn is_enabled(&self) -> bool {
        self.initial_keys.get().is_some()
    }

    pub fn issuers(&self) -> Option<&dyn Issuers> {
        self.issuers.get().map(AsRef::as_ref)
    }

    /// A node of an earlier release would refuse the new credentials.
    pub async fn require_iam_everywhere(&self) -> Result {
        Ok(self.store.require_current_level("IAM and STS").await?)
    }
}

/// The verified signer of an STS or IAM request.
pub struct Signer {
    pub access_key: String,
    pub secret: Secret,
    pub holder: Holder,
    pub session: Option<Arc<credentials::Session>>,
}

impl Signer {
    fn arn(&self) -> String {
        let arn = self.holder.identity.as_deref().and_then(Identity::arn);
        arn.map_or_else(|| member_arn(&self.holder.principal), str::to_owned)
    }
}

/// Names the key that the request's audit entry is about.
fn audit_resource(name: &str) {
    kodiak_listener::audit::amend(|entry| entry.resource = name.to_owned());
}
