//! The stored form of an account's users, groups, roles, policies and providers: one JSON document without clear secrets.
//!
//! Unknown fields are an error, so that this release never ignores a restriction that a later one has stored.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use kodiak_auth::Principal;
use kodiak_store::policy::account_number;
use serde::{Deserialize, Serialize};

use crate::admin_keys::AdminKeys;
use crate::ledger::Ledger;

const KEY_PREFIX: &str = "AKIA";
/// An access key is the prefix, the account's number in hex, and a random part of the same length.
const KEY_PART: usize = 10;
const BUILT_IN_ID: &str = "ANPA0000000000000000";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Records {
    /// The storage account.
    pub account: String,
    pub account_aliases: Vec<String>,
    /// The random IDs of the latest changes, newest first.
    #[serde(default)]
    pub changes: Vec<u64>,
    /// By unique ID. Records refer to each other by ID, so a re-created name inherits nothing.
    pub entities: BTreeMap<String, Record>,
    /// Only in the store-wide index: the account number of each imported access key.
    #[serde(default, skip_serializing_if = "is_default")]
    pub imported_keys: BTreeMap<String, u64>,
    /// Only in the store-wide list of the credential key's versions. The newest is first.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rotations: Vec<Rotation>,
    /// What `kodiak apply` owns. It is stored only once every node can read it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub declared: Ledger,
    /// Only in the store-wide record of admin keys.
    #[serde(default, skip_serializing_if = "is_default")]
    pub admin_keys: AdminKeys,
}

/// A version of the credential key, by its ID in the keyring. The default is the one from the cluster's secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeyVersion(pub(crate) Option<String>);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rotation {
    pub(crate) version: KeyVersion,
    /// Seconds since 1970.
    pub(crate) created: u64,
    pub(crate) retired: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    #[default]
    User,
    Group,
    Role,
    Policy,
    Provider,
}

/// One entity. The fields that its kind lacks are empty.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Record {
    pub kind: Kind,
    pub id: String,
    /// A provider's name is its URL without the scheme.
    pub name: String,
    pub path: String,
    /// Seconds since 1970.
    pub created: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub description: String,
    #[serde(skip_serializing_if = "is_default")]
    pub tags: BTreeMap<String, String>,
    /// Policy documents by name.
    #[serde(skip_serializing_if = "is_default")]
    pub inline: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    pub attached: BTreeSet<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub groups: BTreeSet<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub keys: BTreeMap<String, AccessKey>,
    #[serde(skip_serializing_if = "is_default")]
    pub role: Role,
    #[serde(skip_serializing_if = "is_default")]
    pub versions: Versions,
    #[serde(skip_serializing_if = "is_default")]
    pub provider: Provider,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccessKey {
    pub created: u64,
    pub active: bool,
    /// It derives the secret, or encrypts an imported one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub key_version: KeyVersion,
    #[serde(default, skip_serializing_if = "is_default")]
    pub imported: Option<ImportedKey>,
}

/// A key from another store, whose secret cannot be derived.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImportedKey {
    /// Encrypted.
    pub secret: String,
    /// It narrows the user's permissions, like a session policy.
    pub policy: Option<String>,
    /// Seconds since 1970.
    pub expires: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Role {
    pub trust: String,
    pub max_session: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Versions {
    pub all: BTreeMap<u64, Version>,
    pub default: u64,
    /// The highest number so far. Numbers are not reused.
    pub last: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Version {
    pub document: String,
    pub created: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Provider {
    pub url: String,
    pub client_ids: BTreeSet<String>,
    /// Returned as given. The operator's configuration decides which certificates are trusted.
    pub(crate) thumbprints: Vec<String>,
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The managed policies that every account has. Their IDs follow from their positions, so add new ones at the end.
static BUILT_IN: LazyLock<Vec<Record>> = LazyLock::new(|| {
    let write = "s3:Get* s3:List* s3:PutObject s3:DeleteObject* s3:AbortMultipartUpload s3:PutObject*Tagging s3:PutObjectRetention";
    let policies = [
        ("AmazonS3ReadOnlyAccess", "Reads all buckets and objects of the account.", "s3:Get* s3:List*"),
        (
            "KodiakS3ReadWriteAccess",
            "Reads, writes and deletes objects, but changes no bucket or ACL.",
            write,
        ),
        ("AmazonS3FullAccess", "Does everything with the buckets and objects of the account.", "s3:*"),
    ];
    let record = |(index, (name, description, actions)): (usize, (&str, &str, &str))| {
        let actions: Vec<&str> = actions.split(' ').collect();
        let statement = serde_json::json!({"Effect": "Allow", "Action": actions, "Resource": "*"});
        Record {
            kind: Kind::Policy,
            id: format!("{BUILT_IN_ID}{index}"),
            name: name.into(),
            path: "/".into(),
            description: description.into(),
            versions: Versions::first(format!(r#"{{"Version":"2012-10-17","Statement":[{statement}]}}"#), 0),
            ..Record::default()
        }
    };
    policies.into_iter().enumerate().map(record).collect()
});

impl Kind {
    /// Its name in actions, parameters and responses.
    pub fn word(self) -> &'static str {
        ["User", "Group", "Role", "Policy", "OpenIDConnectProvider"][self as usize]
    }

    /// Its name in ARNs and messages.
    pub fn noun(self) -> &'static str {
        ["user", "group", "role", "policy", "oidc-provider"][self as usize]
    }

    pub(crate) fn new_id(self) -> String {
        random_id(["AIDA", "AGPA", "AROA", "ANPA", "AOPA"][self as usize], 17)
    }
}

impl Versions {
    pub fn first(document: String, created: u64) -> Versions {
        Versions { all: BTreeMap::from([(1, Version { document, created })]), default: 1, last: 1 }
    }
}

impl Record {
    pub fn is_built_in(&self) -> bool {
        self.id.starts_with(BUILT_IN_ID)
    }
}

impl Records {
    pub fn get(&self, id: &str) -> Option<&Record> {
        self.entities.get(id).or_else(|| BUILT_IN.iter().find(|policy| policy.id == id))
    }

    pub fn all(&self, kind: Kind) -> impl Iterator<Item = &Record> {
        self.entities.values().chain(BUILT_IN.iter()).filter(move |record| record.kind == kind)
    }

    /// The members of a group, or the entities that a policy is attached to.
    pub fn referring_to(&self, id: &str) -> impl Iterator<Item = &Record> {
        self.entities
            .values()
            .filter(move |record| record.attached.contains(id) || record.groups.contains(id))
    }

    pub fn user_of_key(&self, access_key: &str) -> Option<&Record> {
        self.entities.values().find(|user| user.keys.contains_key(access_key))
    }

    /// Remembers the project of an owner who changes the records.
    pub fn note_aliases(&mut self, owner: &Principal) {
        if let Some(member) = &owner.member {
            let id = owner.user.split(':').next().map(str::to_owned);
            let name = member.names.as_ref().map(|(project, _)| project).or(self.account_aliases.get(1));
            self.account_aliases = id.into_iter().chain(name.cloned()).collect();
        }
    }

    /// Names ignore case.
    pub fn named(&self, kind: Kind, name: &str) -> Option<&Record> {
        self.entities.values().find(|record| record.kind == kind && record.name.eq_ignore_ascii_case(name))
    }

    pub fn with_arn(&self, kind: Kind, arn: &str) -> Option<&Record> {
        self.all(kind).find(|record| arn.ends_with(&record.name) && self.arn(record) == arn)
    }

    pub fn arn(&self, record: &Record) -> String {
        let account =
            if record.is_built_in() { "aws".into() } else { account_number(&self.account).to_string() };
        format!("arn:aws:iam::{account}:{}{}{}", record.kind.noun(), record.path, record.name)
    }
}

pub(crate) fn random_id(prefix: &str, length: usize) -> String {
    const BASE32: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
    prefix
        .chars()
        .chain((0..length).map(|_| char::from(BASE32[rand::random_range(0..BASE32.len())])))
        .collect()
}

pub(crate) fn new_access_key(account: &str) -> String {
    random_id(&format!("{KEY_PREFIX}{:0KEY_PART$X}", account_number(account)), KEY_PART)
}

/// The account number in an access key that has the form of an IAM user's.
pub fn account_of_key(access_key: &str) -> Option<u64> {
    let rest = access_key.strip_prefix(KEY_PREFIX).filter(|rest| rest.len() == 2 * KEY_PART)?;
    u64::from_str_radix(rest.get(..KEY_PART)?, 16).ok()
}
