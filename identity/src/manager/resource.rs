//! What all records that clients make, change and delete have in common.

use std::future::Future;

use kodiak_service::body::{Attributes, overlay};
use kodiak_service::db::{Record, Select};
use kodiak_service::page::{Filter, Page, Query};
use kodiak_service::policy::Target;
use kodiak_service::{Error, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{Change, Identity};
use crate::model::new_id;
use crate::tokens::Event;

/// Resetting these to their defaults would enable a disabled record, or drop its protection.
const KEPT_IF_NULL: [&str; 3] = ["enabled", "options", "tags"];

/// A record with Keystone's five verbs. The defaults do for one that stands alone; `regions` in `catalog.rs` shows the rest.
pub trait Resource: Record + Clone + Serialize + DeserializeOwned {
    /// As bodies and messages call it: `region`.
    const KIND: &'static str;
    /// As paths and lists call it: `regions`.
    const PLURAL: &'static str;
    /// What lists may be asked for.
    const FILTERS: &'static [Filter];
    /// Attributes that clients may send and that change nothing, beside `id` and `links`.
    const READ_ONLY: &'static [&'static str] = &[];

    /// Clients send null for what they do not change.
    const NULLS_CHANGE_NOTHING: bool = false;

    /// What rules compare with.
    fn target(&self) -> Target {
        Target::new()
    }

    /// Where it is found, below `/v3/`.
    fn path(&self) -> String {
        format!("{}/{}", Self::PLURAL, self.id())
    }

    /// Attributes of a new one that was not given any; `domain` is the one the asker acts in.
    fn fresh(_domain: &str) -> Value {
        json!({})
    }

    /// What clients see, but for the links.
    fn shown(&self) -> serde_json::Result<Value> {
        serde_json::to_value(self)
    }

    /// Whether it may be stored, in place of `before` if it is not new. May put attributes right.
    fn check(&mut self, before: Option<&Self>, db: &mut Change) -> impl Future<Output = Result<()>> + Send;

    /// Whether it may go. Takes with it what means nothing without it.
    fn clear(&self, _db: &mut Change) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Who has to be looked at again after it was made, changed or deleted. Most new things give nobody rights.
    fn touches(&self, _new: bool) -> Option<Event> {
        None
    }
}

impl Identity {
    /// The one with this id.
    pub async fn get<R: Resource>(&self, id: &str) -> Result<R> {
        let found = R::get(&mut *self.db.read().await?, id).await?;
        found.ok_or_else(|| Error::not_found(R::KIND, id))
    }

    /// A page of them.
    pub async fn list<R: Resource>(&self, query: &Query, select: Select<R>) -> Result<Page<R>> {
        query.page(select, R::FILTERS, &mut *self.db.read().await?).await
    }

    /// One that is made of what was sent, and not stored yet.
    pub fn draft<R: Resource>(&self, mut given: Attributes, domain: &str) -> Result<R> {
        forget_read_only::<R>(&mut given);
        // Clients send null for what the user did not specify.
        given.retain(|_, value| !value.is_null());
        if let Some(Value::Object(options)) = given.get_mut("options") {
            options.retain(|_, value| !value.is_null());
        }
        let mut fresh = R::fresh(domain);
        if fresh.get("id").is_none() {
            fresh["id"] = new_id().into();
            given.remove("id");
        }
        overlay(fresh, given)
    }

    /// Stores a new one.
    pub async fn create<R: Resource>(&self, record: R) -> Result<R> {
        let mut db = self.change().await?;
        let record = insert(record, &mut db).await?;
        db.commit().await?;
        Ok(record)
    }

    /// Changes the attributes that are given.
    pub async fn update<R: Resource>(&self, id: &str, given: Attributes) -> Result<R> {
        let mut db = self.change().await?;
        let record = update(id, given, &mut db).await?;
        db.commit().await?;
        Ok(record)
    }

    /// Deletes one, and what hangs from it.
    pub async fn delete<R: Resource>(&self, id: &str) -> Result<()> {
        let mut db = self.change().await?;
        let record = R::get(&mut db, id).await?.ok_or_else(|| Error::not_found(R::KIND, id))?;
        if immutable(&record)? {
            return Err(refuse_immutable::<R>(id));
        }
        record.clear(&mut db).await?;
        R::delete(&mut db, id).await?;
        if let Some(event) = record.touches(false) {
            db.tell(event);
        }
        db.commit().await
    }
}

/// Checks and stores a new one in a change that goes on.
pub async fn insert<R: Resource>(mut record: R, db: &mut Change) -> Result<R> {
    record.check(None, db).await?;
    record.insert(db).await.map_err(|error| duplicate(error, &record))?;
    if let Some(event) = record.touches(true) {
        db.tell(event);
    }
    Ok(record)
}

/// Checks and stores what has changed in a change that goes on.
pub async fn update<R: Resource>(id: &str, mut given: Attributes, db: &mut Change) -> Result<R> {
    if given.get("id").is_some_and(|given| given != id) {
        return Err(Error::invalid(format!("Cannot change {} ID", R::KIND)));
    }
    forget_read_only::<R>(&mut given);
    given.retain(|name, value| {
        !value.is_null() || !(R::NULLS_CHANGE_NOTHING || KEPT_IF_NULL.contains(&name.as_str()))
    });
    let before = R::get(db, id).await?.ok_or_else(|| Error::not_found(R::KIND, id))?;
    let old = serde_json::to_value(&before).map_err(Error::internal)?;
    keep_options(&old, &mut given);
    let mut record: R = overlay(old, given)?;
    if immutable(&before)? && immutable(&record)? {
        return Err(refuse_immutable::<R>(id));
    }
    record.check(Some(&before), db).await?;
    record.update(db).await.map_err(|error| duplicate(error, &record))?;
    if let Some(event) = record.touches(false) {
        db.tell(event);
    }
    Ok(record)
}

/// Who sends some options changes only these; a null takes one away.
fn keep_options(old: &Value, given: &mut Attributes) {
    let (Some(old), Some(given)) = (old["options"].as_object(), given.get_mut("options")) else { return };
    let Some(given) = given.as_object_mut() else { return };
    let kept = old.iter().filter(|(name, _)| !given.contains_key(*name));
    let kept: Vec<_> = kept.map(|(name, value)| (name.clone(), value.clone())).collect();
    given.extend(kept);
    given.retain(|_, value| !value.is_null());
}

fn forget_read_only<R: Resource>(given: &mut Attributes) {
    R::READ_ONLY.iter().chain(&["links"]).for_each(|name| {
        given.remove(*name);
    });
}

/// Keystone's only option that says something of the record itself.
fn immutable<R: Resource>(record: &R) -> Result<bool> {
    let record = serde_json::to_value(record).map_err(Error::internal)?;
    Ok(record["options"]["immutable"] == true)
}

fn refuse_immutable<R: Resource>(id: &str) -> Error {
    Error::Refused(format!("Cannot modify or delete the {} {id}: it is immutable.", R::KIND))
}

fn duplicate<R: Resource>(error: Error, record: &R) -> Error {
    let Error::Conflict(_) = error else { return error };
    let record = serde_json::to_value(record).unwrap_or_default();
    let (attribute, value) = match record["name"].as_str() {
        Some(name) => ("name", name),
        None => ("ID", record["id"].as_str().unwrap_or_default()),
    };
    let place = record["domain_id"].as_str().map(|id| format!(" at domain ID {id}")).unwrap_or_default();
    let kind = R::KIND;
    Error::Conflict(format!(
        "Conflict occurred attempting to store {kind} - Duplicate entry found with {attribute} {value}{place}."
    ))
}

/// A name is not empty, not blank, and fits into its column in every Keystone that may take our place.
pub(super) fn check_name(kind: &str, name: &str, longest: usize) -> Result<()> {
    let length = name.chars().count();
    if name.trim().is_empty() {
        return Err(Error::invalid(format!("{kind} name cannot be empty or blank.")));
    }
    if length > longest {
        return Err(Error::invalid(format!(
            "Invalid input for field 'name': too long ({length} characters; the limit is {longest})."
        )));
    }
    Ok(())
}

/// Options are switches that do something: one that nobody heeds is not taken.
pub(super) fn check_options(options: &Attributes, known: &[&str]) -> Result<()> {
    for (name, value) in options {
        if !known.contains(&name.as_str()) {
            return Err(Error::invalid(format!("Invalid option {name:?}: valid options are {known:?}.")));
        }
        if !value.is_boolean() {
            return Err(Error::invalid(format!("Invalid input for option {name:?}: must be a boolean.")));
        }
    }
    Ok(())
}
