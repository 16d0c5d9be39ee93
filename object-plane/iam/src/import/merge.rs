//! Adds an export to an account's records, without I/O.
//!
//! An entity is skipped if one of its policies or groups is, because that one could hold a `Deny`.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use kodiak_auth::Secret;
use kodiak_store::policy::MINIO_TAG;
use serde::Serialize;
use serde_json::{Value, json};

use super::export::{Export, Mapping, ServiceAccount, Status, User};
use super::policy::{self, Notes};
use crate::records::{AccessKey, ImportedKey, Kind, Record, Records, Versions};
use crate::wire::date;
use crate::{Keys, accounts, api};

/// The path of imported entities. No other entity is ever replaced or given to an imported user.
const PATH: &str = "/minio/";
/// Holds the service accounts of MinIO's root user, whose own name a configured user often has.
const ROOT: &str = "minio-root";
/// The inline policy that locks out the members of a disabled group.
const DISABLED: &str = "disabled-in-minio";
pub const MAX_NAME: usize = 128;
const MAX_USER_NAME: usize = 64;

/// The error says why something is skipped.
type Result<T> = std::result::Result<T, String>;

pub(super) struct Import<'a> {
    pub(super) export: Export,
    /// Access keys that exist outside this account's IAM users.
    pub(super) taken_keys: BTreeSet<String>,
    /// The names of the account's configured users.
    pub(super) taken_names: BTreeSet<String>,
    pub(super) replace: bool,
    /// Replaces policies and groups, but no user and so no key.
    pub(super) replace_policies: bool,
    pub(super) root_user: Option<String>,
    pub(super) keys: &'a Keys,
    pub(super) now: u64,
}

/// One line of the report.
#[derive(Serialize)]
pub(super) struct Entry {
    /// `create`, `replace`, `keep`, `skip`, or `drop` for what has no meaning here.
    pub(super) action: &'static str,
    kind: &'static str,
    name: String,
    #[serde(flatten)]
    notes: Notes,
}

struct Merge<'a> {
    import: &'a Import<'a>,
    records: Records,
    /// The ID of each imported policy and group. A dropped policy has none.
    ids: HashMap<(&'static str, String), Option<String>>,
    report: Vec<Entry>,
    /// For the next entry of the report.
    notes: Notes,
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || "_+=,.@-".contains(c)
}

pub fn is_name(name: &str, max: usize) -> bool {
    (1..=max).contains(&name.len()) && name.chars().all(is_name_char)
}

/// Replaces a name that IAM does not allow. The digest keeps `a b`, `a/b` and `a-b` apart.
fn valid_name(name: &str) -> String {
    if is_name(name, MAX_NAME) {
        return name.into();
    }
    let readable: String =
        name.chars().take(MAX_NAME / 2).map(|c| if is_name_char(c) { c } else { '-' }).collect();
    format!("{readable}-{}", hex::encode(&blake3::hash(name.as_bytes()).as_bytes()[..6]))
}

fn deny_everything() -> String {
    policy::document(&[json!({"Effect": "Deny", "Action": "*", "Resource": "*"})])
}

fn check_name(name: &str, max: usize) -> Result<()> {
    require(is_name(name, max), &format!("a name must have 1 to {max} letters, digits or _+=,.@-"))
}

fn require(condition: bool, otherwise: &str) -> Result<()> {
    if condition { Ok(()) } else { Err(otherwise.into()) }
}

impl Import<'_> {
    pub(super) fn merge(&self, records: Records) -> crate::Result<(Records, Vec<Entry>)> {
        let mut merge =
            Merge { import: self, records, ids: HashMap::new(), report: Vec::new(), notes: Notes::default() };
        let export = &self.export;
        export.policies.iter().for_each(|(name, policy)| merge.policy(name, policy));
        export.groups.iter().for_each(|(name, group)| merge.group(name, group.status));
        let mut by_parent: BTreeMap<&String, Vec<_>> = BTreeMap::new();
        for (key, account) in &export.service_accounts {
            match account.is_external() {
                true => merge.explain("skip", "key", key, "it belongs to an LDAP or OpenID user"),
                false => by_parent.entry(&account.parent).or_default().push((key, account)),
            }
        }
        for (name, user) in &export.users {
            merge.user(name, Some(user), &by_parent.remove(name).unwrap_or_default());
        }
        if let Some(accounts) = self.root_user.as_ref().and_then(|root| by_parent.remove(root)) {
            merge.user(ROOT, None, &accounts);
        }
        for (key, ServiceAccount { parent, .. }) in by_parent.into_values().flatten() {
            let why = format!(
                "its user is not in the export. If that is MinIO's root user, pass --root-user {parent}"
            );
            merge.explain("skip", "key", key, &why);
        }
        let users = export.user_mappings.keys().filter(|name| !export.users.contains_key(*name));
        for name in
            users.chain(export.group_mappings.keys().filter(|name| !export.groups.contains_key(*name)))
        {
            merge.explain("drop", "mapping", name, "it names no user or group of MinIO's own");
        }
        for (file, entries) in &export.others {
            let why =
                format!("{file} is not imported. LDAP and OpenID users need a role or a Keystone login");
            entries.keys().for_each(|name| merge.explain("drop", "mapping", name, &why));
        }
        [Kind::User, Kind::Group, Kind::Policy]
            .into_iter()
            .try_for_each(|kind| api::check_count(&merge.records, kind))?;
        accounts::encode(&merge.records, 0)?;
        Ok((merge.records, merge.report))
    }
}

impl Merge<'_> {
    fn log(&mut self, action: &'static str, kind: &'static str, name: &str) {
        self.report.push(Entry { action, kind, name: name.into(), notes: std::mem::take(&mut self.notes) });
    }

    fn explain(&mut self, action: &'static str, kind: &'static str, name: &str, why: &str) {
        self.notes.push(why.into());
        self.log(action, kind, name);
    }

    fn policy(&mut self, name: &str, policy: &Value) {
        let Some(document) = policy::translate(policy, &mut self.notes).transpose() else {
            self.ids.insert(("policy", name.into()), None);
            return self.log("drop", "policy", name);
        };
        let versions = document.map(|document| Versions::first(document, self.import.now));
        self.add(Kind::Policy, name, versions.map(|versions| Record { versions, ..Record::default() }));
    }

    fn group(&mut self, name: &str, status: Status) {
        let mut inline = BTreeMap::new();
        // MinIO refuses the members even what their own policies allow.
        if status == Status::Disabled {
            self.notes
                .push(format!("disabled, so its inline policy {DISABLED} denies its members everything"));
            inline.insert(DISABLED.into(), deny_everything());
        }
        let attached = match self.attached(self.import.export.group_mappings.get(name)) {
            // The members of an earlier import must be locked out in any case.
            Err(why) if status == Status::Disabled => {
                self.notes.push(format!("it gets no other policies, because {why}"));
                Ok(BTreeSet::new())
            }
            attached => attached,
        };
        self.add(
            Kind::Group,
            name,
            attached.map(|attached| Record { attached, inline, ..Record::default() }),
        );
    }

    fn id(&self, noun: &'static str, name: &str) -> Result<Option<String>> {
        self.ids.get(&(noun, name.into())).cloned().ok_or_else(|| format!("its {noun} {name} was skipped"))
    }

    fn attached(&mut self, mapping: Option<&Mapping>) -> Result<BTreeSet<String>> {
        let names = mapping.into_iter().flat_map(|mapping| mapping.policy.split(',')).map(str::trim);
        let mut ids = BTreeSet::new();
        for name in names.filter(|name| !name.is_empty()) {
            match self.import.export.policies.contains_key(name) {
                true => ids.extend(self.id("policy", name)?),
                false => self.notes.push(format!("its policy {name} does not exist in MinIO")),
            }
        }
        Ok(ids)
    }

    /// Adds a user, or with `None` the root user. Its service accounts become further keys.
    fn user(&mut self, name: &str, user: Option<&User>, accounts: &[(&String, &ServiceAccount)]) {
        let (mut keys, mut results) = (BTreeMap::new(), Vec::new());
        for &(id, account) in accounts {
            let result = self.service_key(id, name, user, account).map(|key| keys.insert(id.clone(), key));
            results.push((id, result.err(), std::mem::take(&mut self.notes)));
        }
        let record =
            Record { keys, tags: BTreeMap::from([(MINIO_TAG.into(), "true".into())]), ..Record::default() };
        let record = match user {
            Some(user) => self.user_record(name, user, record),
            None => self.root_record(record),
        };
        let action = self.add(Kind::User, name, record);
        for (id, error, notes) in results {
            self.notes = notes;
            self.notes.remarks.insert(0, format!("of the user {name}"));
            match error {
                Some(why) => self.explain("skip", "key", id, &why),
                None => self.log(action, "key", id),
            }
        }
    }

    fn user_record(&mut self, name: &str, user: &User, mut record: Record) -> Result<Record> {
        let Import { export, taken_names, .. } = self.import;
        check_name(name, MAX_USER_NAME)?;
        require(!taken_names.contains(name), "the account has a configured user of this name")?;
        record.attached = self.attached(export.user_mappings.get(name))?;
        for (group, details) in export.groups.iter().filter(|(_, group)| group.has(name)) {
            record.groups.extend(self.id("group", group)?);
            if details.status == Status::Disabled {
                self.notes.push(format!("locked out by the disabled group {group}"));
            }
        }
        let key = self.key((name, &user.secret_key), name, user.status, ImportedKey::default())?;
        record.keys.insert(name.into(), key);
        Ok(record)
    }

    fn root_record(&mut self, mut record: Record) -> Result<Record> {
        require(!self.import.export.users.contains_key(ROOT), "the export has another user of this name")?;
        let all = json!({"Statement": [{"Effect": "Allow", "Action": ["s3:*"], "Resource": ["*"]}]});
        record
            .inline
            .extend(policy::translate(&all, &mut self.notes)?.map(|document| ("root".into(), document)));
        Ok(record)
    }

    fn service_key(
        &mut self,
        id: &str,
        name: &str,
        user: Option<&User>,
        account: &ServiceAccount,
    ) -> Result<AccessKey> {
        let export = &self.import.export;
        require(!export.users.contains_key(id), "a user has the same access key")?;
        let is_member =
            |group: &String| export.groups.get(group).is_none_or(|group| group.has(&account.parent));
        require(account.groups.iter().flatten().all(is_member), "it has a group that its user lacks")?;
        let mut terms = ImportedKey { expires: account.expiry()?, ..ImportedKey::default() };
        if let Some(own) = account.policy()? {
            let document = policy::translate(own, &mut self.notes)?.unwrap_or_else(deny_everything);
            let is_renamed = user.is_none() && document.to_lowercase().contains("aws:username");
            require(!is_renamed, "its policy depends on the root user's name")?;
            self.notes.push("limited by its own policy".into());
            terms.policy = Some(document);
        }
        self.notes.remarks.extend(terms.expires.map(|time| format!("valid until {}", date(time))));
        let status = user.map(|user| user.status).filter(|status| *status == Status::Disabled);
        self.key((id, &account.secret_key), name, status.unwrap_or(account.status), terms)
    }

    fn key(
        &mut self,
        (id, secret): (&str, &Secret),
        user: &str,
        status: Status,
        terms: ImportedKey,
    ) -> Result<AccessKey> {
        check_name(id, MAX_NAME)?;
        require((8..=1024).contains(&secret.expose().len()), "a secret must have 8 to 1,024 bytes")?;
        let holder = self.records.user_of_key(id);
        let is_free = !self.import.taken_keys.contains(id) && holder.is_none_or(|holder| holder.name == user);
        require(is_free, "the access key is in use, or has the form of Kodiak's own keys")?;
        let secret =
            self.import.keys.imported.encrypt_secret(id, secret).ok_or("its secret cannot be encrypted")?;
        let created =
            holder.and_then(|holder| holder.keys.get(id)).map_or(self.import.now, |key| key.created);
        if status == Status::Disabled {
            self.notes.push("inactive".into());
        }
        Ok(AccessKey {
            created,
            active: status == Status::Enabled,
            key_version: self.import.keys.version.clone(),
            imported: Some(ImportedKey { secret, ..terms }),
        })
    }

    /// Stores and reports an entity, and returns the action.
    fn add(&mut self, kind: Kind, name: &str, record: Result<Record>) -> &'static str {
        let named = record.map(|record| Record { kind, name: valid_name(name), path: PATH.into(), ..record });
        let action = match named.and_then(|record| self.reconcile(record)) {
            Ok((action, record)) => {
                if kind == Kind::User {
                    self.notes.remarks.insert(0, self.records.arn(&record));
                } else if record.name != name {
                    self.notes.push(format!("renamed to {}", record.name));
                }
                self.ids.insert((kind.noun(), name.into()), Some(record.id.clone()));
                self.records.entities.insert(record.id.clone(), record);
                action
            }
            Err(why) => {
                self.notes.push(why);
                "skip"
            }
        };
        self.log(action, kind.noun(), name);
        action
    }

    fn reconcile(&self, mut new: Record) -> Result<(&'static str, Record)> {
        let Some(old) = self.records.named(new.kind, &new.name) else {
            return Ok(("create", Record { id: new.kind.new_id(), created: self.import.now, ..new }));
        };
        let exists = format!("the account has another {} named {}", old.kind.noun(), old.name);
        require(old.path == PATH && old.name == new.name, &exists)?;
        let document =
            |versions: &Versions| versions.all.get(&versions.default).map(|it| it.document.clone());
        if document(&old.versions) == document(&new.versions) {
            new.versions = old.versions.clone();
        }
        new.keys.extend(old.keys.clone().into_iter().filter(|(_, key)| key.imported.is_none()));
        let Import { replace, replace_policies, .. } = *self.import;
        let mut tags = if replace || replace_policies { new.tags.clone() } else { BTreeMap::new() };
        tags.extend(old.tags.clone());
        let new = Record { id: old.id.clone(), created: old.created, tags, ..new };
        if new == *old {
            return Ok(("keep", new));
        }

        let (is_allowed, option) = if new.kind == Kind::User {
            let only_adds_tag = Record { tags: old.tags.clone(), ..new.clone() } == *old;
            (only_adds_tag, "--replace")
        } else {
            // An earlier release stored a disabled group without any policy, which let its members in.
            let locks_out =
                new.inline.contains_key(DISABLED) && old.inline.is_empty() && old.attached.is_empty();
            (replace_policies || locks_out, "--replace-policies")
        };
        let why = format!("it differs from what the account has. {option} overwrites it");
        require(replace || is_allowed, &why)?;
        Ok(("replace", new))
    }
}
