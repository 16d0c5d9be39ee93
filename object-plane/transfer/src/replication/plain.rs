//! Sends versions to a store that has only the S3 API. It chooses their ids, so they go one at a time, oldest first.

use std::collections::BTreeMap;

use kodiak_storage_api::{ObjectRecord, VersionId};
use kodiak_store::large;
use kodiak_store::store::transfer::{Description, field, optional, set};
use kodiak_store::store::{LockMode, ObjectLock, is_delete_marker};

use super::acl::Visibility;
use super::sender::{FirstFailure, Sender, Source, Task, differs};
use crate::TransferError;
use crate::remote::Result;

/// The user metadata of a copy with its id here. A version that is sent after newer ones also names the newest.
const LABEL: &str = "x-object-meta-kodiak-version";
/// The newest versions of a key that are looked at in the target.
const MAX_VERSIONS: usize = 10_000;
/// The same at first, which is enough for a new version.
const FEW_VERSIONS: usize = 8;
/// Copies cannot be deleted. With this many of one version, only a repair replaces a damaged one.
const MAX_COPIES: usize = 3;

/// What the target has of a key.
#[derive(Default)]
struct Held {
    /// The newest copy of each version, with its id at the target.
    copies: BTreeMap<VersionId, (String, Description)>,
    /// The target's ids for all copies of each version.
    all_copies: BTreeMap<VersionId, Vec<String>>,
    /// The intact versions whose newest copy should be public.
    public: BTreeMap<VersionId, Visibility>,
    /// The newest version that has been sent.
    newest: Option<VersionId>,
    /// Versions up to this one were not looked for.
    floor: Option<VersionId>,
    is_visible: bool,
    current: Option<VersionId>,
    /// The version whose upload has just failed. The target may have stored it all the same.
    failed: Option<VersionId>,
    /// Whether the target shows at most the key's current version. It is asked only if a copy seems to be missing.
    is_unlisted: Option<bool>,
}

fn parse_label(copy: &Description) -> Option<(VersionId, VersionId)> {
    let label = field(&copy.headers, LABEL)?;
    let (id, newest) = label.split_once(' ').unwrap_or((label, label));
    id.parse().ok().zip(newest.parse().ok())
}

/// The metadata that every store returns as it was sent.
fn user_metadata(description: &Description) -> (&str, Vec<(String, String)>) {
    let (content_type, mut headers) = description.fixed_metadata();
    headers.retain(|(name, value)| name != LABEL && name.starts_with("x-object-meta-") && !value.is_empty());
    // Ceph returns `a_b` as `a-b`.
    headers.iter_mut().for_each(|(name, _)| *name = name.replace('_', "-"));
    headers.sort();
    (content_type, headers)
}

impl Sender {
    pub(super) async fn sync_plain(&self, source: &Source<'_>, task: Task<'_>) -> Result<()> {
        let oldest = match task {
            Task::Change(change) => {
                change.versions.iter().chain(&change.withdrawn).copied().chain(source.current).min()
            }
            Task::All | Task::Repair | Task::Compare => None,
        };
        let mut held = self.held(source.name, oldest).await?;
        let (mut after, mut failure) = (held.floor, FirstFailure::default());
        for (id, copies) in &held.all_copies {
            if !matches!(task, Task::Change(change) if !change.withdrawn.contains(id) && !change.versions.contains(id))
            {
                failure.note(Box::pin(self.close_copies(source, *id, copies, task)).await)?;
            }
        }
        loop {
            let (ids, has_more) = Box::pin(self.job.store.ids_after(&source.state, after)).await?;
            after = ids.last().copied();
            // A version that is newer than the head's read has its own queue entry.
            for id in ids.into_iter().filter(|id| {
                id.0 <= source.state.current_since()
                    || Some(*id) <= source.current
                    || source.current.is_none()
            }) {
                let is_due = !matches!(task, Task::Change(change) if Some(id) <= held.newest && !change.versions.contains(&id));
                if is_due && let Some(record) = self.selected(source, id).await? {
                    failure
                        .note(Box::pin(self.sync_version(source, (id, &record), task, &mut held)).await)?;
                }
            }
            if !has_more {
                break;
            }
        }
        if let Some(id) = source.current
            && let Some(record) = self.selected(source, id).await?
            && if source.is_hidden || is_delete_marker(&record) {
                held.is_visible
            } else {
                held.current != Some(id) && held.failed != Some(id)
            }
        {
            failure.note(match task {
                Task::Compare => Err(differs(id, "is not the current one")),
                _ if source.is_hidden => self.write_plain(source.name, self.target.hide(source.name)).await,
                _ => Box::pin(self.send(source, (id, &record), &mut held)).await,
            })?;
        }
        if !held.public.is_empty() {
            let copies = Box::pin(self.held(source.name, held.public.keys().next().copied())).await?.copies;
            for (id, wanted) in held.public {
                let (copy, _) = copies.get(&id).ok_or_else(|| differs(id, "is missing"))?;
                failure.note(Box::pin(self.sync_acl(source.name, id, copy, wanted, task)).await)?;
            }
        }
        failure.finish()
    }

    /// Makes the copies of a private or deleted version private, even if no rule selects it.
    async fn close_copies(
        &self,
        source: &Source<'_>,
        id: VersionId,
        copies: &[String],
        task: Task<'_>,
    ) -> Result<()> {
        let key = source.name;
        let record = optional(Box::pin(self.job.store.own_record(&source.state, id)).await)?;
        let is_private = match record {
            Some(record) => self.visibility(key, &record).await? == Some(Visibility::Private),
            None => matches!(task, Task::Change(_)) || self.has_public_copies().await?,
        };
        if is_private {
            for copy in copies {
                self.sync_acl(key, id, copy, Visibility::Private, task).await?;
            }
        }
        Ok(())
    }

    async fn note_if_public(
        &self,
        key: &str,
        id: VersionId,
        record: &ObjectRecord,
        held: &mut Held,
    ) -> Result<()> {
        if let Some(wanted) = self.visibility(key, record).await?.filter(|it| *it != Visibility::Private) {
            held.public.insert(id, wanted);
        }
        Ok(())
    }

    /// Reads the target's versions, newest first, until it is past those that can be copies of `oldest`.
    async fn held(&self, key: &str, oldest: Option<VersionId>) -> Result<Held> {
        let _slot = self.slots.take(0).await;
        let mut limit = if oldest.is_some() { FEW_VERSIONS } else { MAX_VERSIONS };
        loop {
            let versions = self.target.versions_of(key, limit).await?;
            let mut held =
                Held { is_visible: versions.first().is_some_and(|top| !top.is_marker), ..Held::default() };
            for (index, listed) in versions.iter().enumerate() {
                if listed.is_marker {
                    continue;
                }
                let copy = match self.target.describe(key, listed.version.as_deref()).await {
                    Err(TransferError::CustomerKey) => None,
                    copy => copy?,
                };
                let Some(((id, newest), copy)) = copy.and_then(|copy| Some((parse_label(&copy)?, copy)))
                else {
                    continue;
                };
                held.current = held.current.or((index == 0).then_some(id));
                (held.newest, held.floor) = (held.newest.max(Some(newest)), Some(newest));
                let version = listed.version.clone().unwrap_or_default();
                held.all_copies.entry(id).or_default().push(version.clone());
                held.copies.entry(id).or_insert((version, copy));
                if Some(newest) < oldest {
                    return Ok(held);
                }
            }
            if versions.len() < limit {
                return Ok(Held { floor: None, ..held });
            }
            if limit == MAX_VERSIONS {
                return Ok(held);
            }
            limit = MAX_VERSIONS;
        }
    }

    async fn sync_version(
        &self,
        source: &Source<'_>,
        (id, record): (VersionId, &ObjectRecord),
        task: Task<'_>,
        held: &mut Held,
    ) -> Result<()> {
        let compares = matches!(task, Task::Compare);
        if is_delete_marker(record) {
            // A marker has no label. One is enough between two versions.
            let is_due = !compares && Some(id) > held.newest && held.is_visible;
            return if is_due { self.send(source, (id, record), held).await } else { Ok(()) };
        }
        let wanted = self.describe(source, id, record).await?;
        let is_intact = match held.copies.get(&id) {
            Some(copy) => Box::pin(self.has_same_content(source, (id, record), &wanted, copy)).await?,
            None => false,
        };
        // Other tasks send such a version, because a duplicate is better than a gap.
        if matches!(task, Task::Compare | Task::Repair)
            && Box::pin(self.is_copy_hidden(source, id, held)).await?
        {
            source.comparison.count_hidden();
            return Ok(());
        }
        let attempts = held.all_copies.get(&id).map_or(0, Vec::len);
        if is_intact {
            self.note_if_public(source.name, id, record, held).await?;
        } else if attempts >= MAX_COPIES && !matches!(task, Task::Repair) {
            held.failed = Some(id);
            return Err(TransferError::Rejected(format!(
                "version {id} has other content at the target after {attempts} uploads. Fix the target, and run \
                 `kodiak replication verify --repair`"
            )));
        }

        let difference = match held.copies.get(&id) {
            None => "is missing",
            Some(_) if !is_intact => "has other content",
            // Only Swift's POST changes metadata, and it also changes the record's time.
            Some((_, copy)) if record.timestamp != id.0 && user_metadata(copy) != user_metadata(&wanted) => {
                "has other metadata"
            }
            Some((_, copy)) if copy.tags() == wanted.tags() && self.has_lock(copy, record) => return Ok(()),
            Some(_) if compares => "has other tags or locks",
            Some((version, copy)) => {
                let _slot = self.slots.take(0).await;
                return self
                    .write_plain(source.name, self.target.update(source.name, version, copy, &wanted))
                    .await;
            }
        };
        if compares { Err(differs(id, difference)) } else { self.send(source, (id, record), held).await }
    }

    /// Whether the version's copy would be a noncurrent version of a key that the target does not list.
    async fn is_copy_hidden(&self, source: &Source<'_>, id: VersionId, held: &mut Held) -> Result<bool> {
        if held.copies.contains_key(&id) || !source.name.contains('/') {
            return Ok(false);
        }
        let is_noncurrent = match source.current {
            Some(current) if held.newest.is_none() && !held.is_visible => {
                source.is_hidden
                    || self.selected(source, current).await?.is_some_and(|it| is_delete_marker(&it))
            }
            _ => Some(id) <= held.newest,
        };
        if is_noncurrent && held.is_unlisted.is_none() {
            held.is_unlisted = Some(self.is_unlisted(source.name).await?);
        }
        Ok(is_noncurrent && held.is_unlisted == Some(true))
    }

    /// MinIO does not list `a/b` while it has any version of `a`.
    async fn is_unlisted(&self, key: &str) -> Result<bool> {
        let _slot = self.slots.take(0).await;
        if !self.target.hides_keys().await? || self.target.versions_of(key, 2).await?.len() > 1 {
            return Ok(false);
        }
        let mut rest = key.trim_end_matches('/');
        while let Some((parent, _)) = rest.rsplit_once('/') {
            if !self.target.versions_of(parent, 1).await?.is_empty() {
                return Ok(true);
            }
            rest = parent;
        }
        Ok(false)
    }

    fn has_lock(&self, copy: &Description, record: &ObjectRecord) -> bool {
        let held = ObjectLock::in_headers(&copy.headers);
        let wanted = ObjectLock::of(record);
        // Some stores keep whole seconds.
        let until = |lock: ObjectLock| lock.retention.map_or(0, |retention| retention.until / 1000);
        let is_strict =
            |lock: ObjectLock| lock.retention.is_some_and(|retention| retention.mode == LockMode::Compliance);
        let is_retained = until(held) > until(wanted)
            || until(held) == until(wanted) && is_strict(held) >= is_strict(wanted);
        (held.legal_hold == Some(true)) == (wanted.legal_hold == Some(true))
            && (is_retained || until(wanted) <= self.job.store.now())
    }

    async fn send(
        &self,
        source: &Source<'_>,
        (id, record): (VersionId, &ObjectRecord),
        held: &mut Held,
    ) -> Result<()> {
        if record.header(large::DYNAMIC).is_some() || large::symlink::is_link(record) {
            return Err(TransferError::Rejected(
                "only a Kodiak target can store a symlink or a dynamic manifest".into(),
            ));
        }
        let mut description = self.describe(source, id, record).await?;
        let _slot = self.slots.take(description.size).await;
        if description.is_marker() {
            self.write_plain(source.name, self.target.hide(source.name)).await?;
        } else {
            let newer = held.newest.filter(|newest| *newest > id);
            set(
                &mut description.headers,
                LABEL,
                newer.map_or_else(|| id.to_string(), |newest| format!("{id} {newest}")),
            );
            let content = self.content(source, id, record).await?;
            let put = self.target.put(source.name, &description, content);
            self.write_plain(source.name, put).await.inspect_err(|_| held.failed = Some(id))?;
            self.note_if_public(source.name, id, record, held).await?;
        }
        (held.newest, held.current, held.is_visible) =
            (held.newest.max(Some(id)), Some(id), !description.is_marker());
        Ok(())
    }
}
