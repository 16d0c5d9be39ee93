//! Adds the names of resources to an audit entry.
//!
//! A handler loads the records that it changes, so the database layer reports each of them here and no extra query is
//! needed. A record is named only if the request refers to its ID:
//!
//! - A record in the path becomes `name.COLLECTION`, such as `name.servers`. The last one is also `id` and `name`.
//! - A record in an attribute such as `volume_id` becomes `id.volume` and `name.volume`.
//!
//! The caller's project and the resource's project both read the entry. A request that fails therefore names only
//! what the caller may read anyway, and an entry that reaches another project names no record from outside that project.
//! What only an administrator may read is left out of the copy for the administrator's project: see
//! [`audit::AS_ADMIN`].

use std::sync::Arc;

use kodiak_listener::audit::{self, Entry};
use parking_lot::{Mutex, RwLock};
use percent_encoding::percent_decode_str;

use crate::db::Row;

/// The first of these that has a value is the name. Some resources are known only by their address.
pub const NAME_FIELDS: [&str; 3] = ["name", "floating_ip_address", "cidr"];
const PROJECT_COLUMNS: [&str; 2] = ["project_id", "owner"];
/// The length of each list in [`Facts`]. A handler loads the subject of its request first.
const MAX_NOTES: usize = 64;
const MAX_KEY: usize = 32;

static ALIAS: RwLock<Option<(String, String)>> = RwLock::new(None);

/// Names the one project whose storage account is not `AUTH_` and its ID, and that account.
pub fn set_account_alias(alias: Option<(String, String)>) {
    *ALIAS.write() = alias;
}

pub fn account(project: &str) -> String {
    match &*ALIAS.read() {
        Some((aliased, account)) if aliased == project => account.clone(),
        _ => format!("AUTH_{project}"),
    }
}

tokio::task_local! {
    static NOTES: Option<Notes>;
}

/// What an audited request has learned so far. A group commit shares it, because it runs in another task.
#[derive(Clone, Default)]
pub struct Notes(Arc<Mutex<Facts>>);

#[derive(Default)]
struct Facts {
    is_admin: bool,
    /// The ID of the resource's project.
    owner: Option<String>,
    /// The IDs of the projects that [`note_changed_project`] was given.
    changed_projects: Vec<String>,
    loaded: Vec<Loaded>,
    created: Vec<Created>,
    /// From the request's body.
    references: Vec<Reference>,
}

impl Facts {
    /// Whether a record belonged to another project when it was first loaded. The request may have changed its project.
    fn is_outside(&self, id: &str, storage_account: &str) -> bool {
        let first = self.loaded.iter().find(|record| record.id == id);
        first.is_some_and(|record| record.project.is_some() && !record.belongs_to(storage_account))
    }
}

struct Loaded {
    id: String,
    name: String,
    project: Option<String>,
    references: Vec<Reference>,
}

struct Created {
    id: String,
    name: String,
}

/// An attribute that holds the ID of another record.
struct Reference {
    /// `volume` for `volume_id`.
    kind: String,
    id: String,
}

fn referenced_kind(attribute: &str) -> Option<&str> {
    let kind = attribute.strip_suffix("_id").or_else(|| attribute.strip_suffix("_uuid"))?;
    is_key(kind).then_some(kind)
}

/// Whether a client's text may be part of a detail's key. The trail bounds and cleans only the values.
fn is_key(text: &str) -> bool {
    text.len() <= MAX_KEY && text.bytes().all(|byte| byte.is_ascii_graphic())
}

impl Loaded {
    fn read(columns: &[&str], row: &Row) -> Loaded {
        let text = |column: &str| {
            let value = columns.contains(&column).then(|| row.get::<Option<String>>(column).ok())??;
            value.filter(|value| !value.is_empty())
        };
        let reference =
            |column: &&str| Some(Reference { kind: referenced_kind(column)?.into(), id: text(column)? });

        Loaded {
            id: text("id").unwrap_or_default(),
            name: NAME_FIELDS.into_iter().find_map(text).unwrap_or_default(),
            project: PROJECT_COLUMNS.into_iter().find_map(text),
            references: columns.iter().filter_map(reference).collect(),
        }
    }

    fn belongs_to(&self, storage_account: &str) -> bool {
        self.project.as_deref().is_some_and(|project| account(project) == storage_account)
    }
}

impl Notes {
    /// `None` outside an audited request.
    pub fn current() -> Option<Notes> {
        NOTES.try_with(Clone::clone).unwrap_or_default()
    }

    /// Collects the records that `work` loads.
    pub fn collect<F: Future>(notes: Option<Notes>, work: F) -> impl Future<Output = F::Output> {
        NOTES.scope(notes, work)
    }

    /// The ID of the resource's project, if the caller may read its name.
    pub fn readable_owner(&self) -> Option<String> {
        let facts = self.0.lock();
        facts.owner.clone().filter(|_| facts.is_admin)
    }

    pub fn changed_projects(&self) -> Vec<String> {
        self.0.lock().changed_projects.clone()
    }

    /// Writes the names to the entry once the handler has finished.
    pub fn write(&self, entry: &mut Entry, has_succeeded: bool) {
        let facts = self.0.lock();
        let caller = entry.account.clone();
        let owner = if entry.owner.is_empty() { caller.clone() } else { entry.owner.clone() };
        let is_readable = |record: &Loaded| facts.is_admin || record.belongs_to(&caller);

        let mut references: Vec<&Reference> = facts.references.iter().collect();
        for record in facts.loaded.iter().filter(|record| has_succeeded || is_readable(record)) {
            if name_in_path(entry, &record.id, &record.name) {
                references.extend(&record.references);
            }
        }

        if owner != caller {
            for record in facts.loaded.iter().filter(|record| facts.is_outside(&record.id, &owner)) {
                remove_name(entry, &record.id);
            }
        }

        // The body's references come first, so a new value wins over the stored one.
        for Reference { kind, id } in references {
            let found = facts.loaded.iter().find(|record| record.id == *id);
            if let Some(record) = found.filter(|record| is_readable(record) && record.belongs_to(&owner)) {
                entry.details.entry(format!("id.{kind}")).or_insert_with(|| record.id.clone());
                entry.details.entry(format!("name.{kind}")).or_insert_with(|| record.name.clone());
            }
        }

        if has_succeeded && !facts.created.is_empty() {
            let ids: Vec<&str> = facts.created.iter().map(|created| created.id.as_str()).collect();
            let names: Vec<&str> = facts.created.iter().map(|created| created.name.as_str()).collect();
            entry.details.insert("id".into(), ids.join(" "));
            entry.details.insert("name".into(), names.join(" "));
        }
    }
}

fn note(change: impl FnOnce(&mut Facts)) {
    if let Some(notes) = Notes::current() {
        change(&mut notes.0.lock());
    }
}

fn push<T>(list: &mut Vec<T>, item: T) {
    if list.len() < MAX_NOTES {
        list.push(item);
    }
}

pub fn note_admin(is_admin: bool) {
    note(|facts| facts.is_admin = is_admin);
}

pub fn note_owner(project: &str) {
    note(|facts| facts.owner = Some(project.into()));
}

/// Notes a project whose resources the request changes, where these can belong to several projects.
/// If the request succeeds, each such project sees the entry. If there are several, they see it without names.
pub fn note_changed_project(project: &str) {
    note(|facts| {
        if !project.is_empty() && !facts.changed_projects.iter().any(|known| known == project) {
            push(&mut facts.changed_projects, project.into());
        }
    });
}

/// Notes a text attribute of the request's body. It is kept only if it can be an ID, and is never recorded itself.
pub fn note_attribute(attribute: &str, value: &str) {
    if let Some(kind) = referenced_kind(attribute) {
        note(|facts| push(&mut facts.references, Reference { kind: kind.into(), id: value.into() }));
    }
}

/// Notes a record that was loaded alone. It does nothing in a request without an entry.
pub(crate) fn note_row(columns: &[&str], row: &Row) {
    note(|facts| push(&mut facts.loaded, Loaded::read(columns, row)));

    // `Notes::write` misses a client that disconnects, and the lookups that follow a refusal.
    audit::amend(|entry| {
        let record = Loaded::read(columns, row);
        if record.belongs_to(&entry.account) {
            name_in_path(entry, &record.id, &record.name);
        }
    });
}

/// Names a new resource whose ID or name the response may lack. It is recorded if the request succeeds.
pub fn name_created(id: &str, name: &str) {
    note(|facts| {
        // A group commit can repeat a change, which then has new IDs.
        facts.created.retain(|created| created.name != name);
        push(&mut facts.created, Created { id: id.into(), name: name.into() });
    });
}

/// Names the resource that the path calls `id`, even if the request fails. The caller must be allowed to read it.
pub fn name_resource(id: &str, name: &str) {
    audit::amend(|entry| {
        name_in_path(entry, id, name);
    });
}

/// Names another resource of the same project that the request involves, such as the `volume` of an attachment.
pub fn name_related(kind: &str, name: &str) {
    audit::amend(|entry| drop(entry.details.insert(format!("name.{kind}"), name.into())));
}

/// Records the ID of another resource that the request involves, so that a search finds the entry by it.
pub fn identify_related(kind: &str, id: &str) {
    audit::amend(|entry| drop(entry.details.insert(format!("id.{kind}"), id.into())));
}

/// The index of the segment before this ID.
fn find_collection(segments: &[&str], id: &str) -> Option<usize> {
    let is_id = |pair: &[&str]| !id.is_empty() && percent_decode_str(pair[1]).decode_utf8_lossy() == id;
    segments.windows(2).position(is_id).filter(|collection| is_key(segments[*collection]))
}

/// Removes the name that [`name_in_path`] has added, and keeps the ID.
fn remove_name(entry: &mut Entry, id: &str) {
    let segments: Vec<&str> = entry.resource.split('/').collect();
    let Some(collection) = find_collection(&segments, id) else { return };

    entry.details.remove(&format!("name.{}", segments[collection]));
    if entry.details.get("id").is_some_and(|subject| subject == id) {
        entry.details.remove("name");
    }
}

/// Returns false if the path does not have this ID.
fn name_in_path(entry: &mut Entry, id: &str, name: &str) -> bool {
    let segments: Vec<&str> = entry.resource.split('/').collect();
    let Some(collection) = find_collection(&segments, id) else { return false };

    // The first load has the name from before the change.
    let key = |segment: &str| format!("name.{segment}");
    if entry.details.contains_key(&key(segments[collection])) {
        return true;
    }

    let is_last = !segments[collection + 1..].iter().any(|later| entry.details.contains_key(&key(later)));
    entry.details.insert(key(segments[collection]), name.into());
    if is_last {
        entry.details.insert("id".into(), id.into());
        entry.details.insert("name".into(), name.into());
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(id: &str, project: &str) -> Loaded {
        Loaded {
            id: id.into(),
            name: format!("{id}-name"),
            project: Some(project.into()),
            references: vec![],
        }
    }

    /// The details of a request from the project `own`.
    fn details(path: &str, facts: Facts, has_succeeded: bool) -> Vec<String> {
        let mut entry = Entry::default();
        entry.resource = path.into();
        entry.account = account("own");

        Notes(Arc::new(Mutex::new(facts))).write(&mut entry, has_succeeded);
        entry.details.iter().map(|(key, value)| format!("{key}={value}")).collect()
    }

    #[test]
    fn a_failed_request_names_only_what_the_caller_may_read() {
        let named = ["id=a", "name=a-name", "name.things=a-name"];
        let facts =
            |project, is_admin| Facts { is_admin, loaded: vec![record("a", project)], ..Facts::default() };

        assert_eq!(details("/v1/things/a", facts("other", false), false), [""; 0]);
        assert_eq!(details("/v1/things/a", facts("other", false), true), named);
        assert_eq!(details("/v1/things/a", facts("other", true), false), named);
        assert_eq!(details("/v1/things/a", facts("own", false), false), named);
        assert_eq!(details("/v1/things/b", facts("own", false), true), [""; 0]);
    }

    #[test]
    fn an_attribute_never_names_a_record_of_another_project() {
        let reference = |kind: &str, id: &str| Reference { kind: kind.into(), id: id.into() };
        let facts = Facts {
            is_admin: true,
            loaded: vec![record("a", "own"), record("b", "other")],
            references: vec![reference("parent", "a"), reference("peer", "b")],
            ..Facts::default()
        };

        assert_eq!(details("/v1/things", facts, true), ["id.parent=a", "name.parent=a-name"]);
    }

    #[test]
    fn a_client_cannot_choose_a_long_or_unprintable_key() {
        assert_eq!(referenced_kind("volume_id"), Some("volume"));
        assert_eq!(referenced_kind("\x1b[2J_id"), None);
        assert_eq!(referenced_kind(&format!("{}_id", "x".repeat(MAX_KEY + 1))), None);
    }

    #[test]
    fn the_last_resource_of_the_path_is_the_subject() {
        let facts = Facts { loaded: vec![record("b", "own"), record("a", "own")], ..Facts::default() };

        let found = details("/v1/things/a/parts/b", facts, true);
        assert_eq!(found, ["id=b", "name=b-name", "name.parts=b-name", "name.things=a-name"]);
    }
}
