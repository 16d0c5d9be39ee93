//! The sequential model: a key is a list of versions in commit order, and a pointer to the current one.

use std::collections::HashMap;

use super::{Api, Condition, Content, Edit, Entry, Event, Id, Name, Operation, Outcome, Seen, Target};

/// Delete markers of lifecycle rules are numbered from here, above every event.
const EXPIRED: u32 = 1 << 20;

/// The bucket's versioning state during a request.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Versioning {
    Never,
    Enabled,
    Suspended,
    /// Another client keeps enabling and suspending it.
    Changing,
}

/// The bucket's lifecycle rules. They may act at any time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Rules {
    None,
    /// Removes noncurrent versions that are not locked, and a delete marker that is the only version.
    Noncurrent,
    /// Deletes the current object if its tag is odd.
    OddTags,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Version {
    /// The number of the event that wrote it.
    pub write: u32,
    /// `None` for a null version, and for an ID that no client has seen.
    pub id: Option<Id>,
    pub null: bool,
    /// It was the null version until Swift wrote another. No response to its write has shown its ID.
    pub was_null: bool,
    /// `None` for a delete marker.
    pub content: Option<Content>,
    pub tag: u32,
    pub metadata: u32,
    pub retention: u32,
    pub legal_hold: bool,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Key {
    /// Oldest first.
    pub versions: Vec<Version>,
    /// The `write` of the current object, which is never a delete marker.
    current: Option<u32>,
    /// The unclaimed IDs that have been given to a version.
    used: Vec<Id>,
}

/// What the whole history tells about version IDs.
#[derive(Default)]
pub(super) struct Ids {
    /// The event that wrote each ID's version. Swift also shows IDs of null versions.
    writes: HashMap<Id, u32>,
    /// IDs that only listings show. Each belongs to a write with an unknown outcome, or to a lifecycle rule.
    unclaimed: Vec<(Id, Option<Content>)>,
    /// Likewise, IDs of objects whose content no response shows.
    mentioned: Vec<Id>,
}

impl Ids {
    pub fn of(events: &[Event]) -> Ids {
        let mut ids = Ids::default();
        for event in events {
            if let (
                Operation::Put(..) | Operation::Delete(_),
                Outcome::Done(name) | Outcome::NothingToDelete(name),
            ) = (event.operation, &event.outcome)
                && let Name::Id(id) = name
            {
                ids.writes.insert(*id, event.number);
            }
        }
        let named = || {
            events.iter().flat_map(Event::entries).filter_map(|entry| match entry.name {
                Name::Id(id) => Some((id, entry)),
                Name::Null => None,
            })
        };
        for (id, write) in named().filter_map(|(id, entry)| Some((id, entry.write?))) {
            ids.writes.entry(id).or_insert(write);
        }
        for (id, entry) in named() {
            if !ids.writes.contains_key(&id) && !ids.unclaimed.contains(&(id, entry.content)) {
                ids.unclaimed.push((id, entry.content));
            }
        }
        for event in events {
            if let Outcome::Done(Name::Id(id)) | Outcome::Tag(Name::Id(id), _) = event.outcome
                && !ids.writes.contains_key(&id)
                && ids.unclaimed.iter().all(|(listed, _)| *listed != id)
                && !ids.mentioned.contains(&id)
            {
                ids.mentioned.push(id);
            }
        }
        ids
    }

    /// Whether the ID is that of this version and of no other.
    pub fn identifies(&self, id: Id, version: &Version) -> bool {
        version.id == Some(id) || self.writes.get(&id) == Some(&version.write)
    }

    /// Whether a response may call the version by this name.
    fn names(&self, name: Name, api: Api, version: &Version) -> bool {
        match name {
            Name::Null => version.null,
            Name::Id(id) if !version.null && !version.was_null => self.identifies(id, version),
            Name::Id(id) => {
                (api == Api::Swift || version.was_null)
                    && self.writes.get(&id).is_none_or(|write| *write == version.write)
            }
        }
    }

    pub fn describes(&self, entry: &Entry, api: Api, version: &Version) -> bool {
        entry.content == version.content
            && entry.write.is_none_or(|write| write == version.write)
            && self.names(entry.name, api, version)
    }
}

impl Version {
    fn is_locked(&self, bypass: bool) -> bool {
        self.legal_hold || self.retention > 0 && !bypass
    }
}

impl Key {
    pub fn current(&self) -> Option<&Version> {
        self.versions.iter().find(|version| Some(version.write) == self.current)
    }

    /// The current object, or the delete marker that hides the key.
    pub fn latest(&self) -> Option<&Version> {
        self.current().or(self.versions.last().filter(|newest| newest.content.is_none()))
    }

    fn is_latest(&self, version: &Version) -> bool {
        self.latest().is_some_and(|latest| latest.write == version.write)
    }

    fn find(&self, target: Target, ids: &Ids) -> Option<&Version> {
        match target {
            Target::Current => self.current(),
            Target::Version(Name::Null) => self.versions.iter().rfind(|version| version.null),
            Target::Version(Name::Id(id)) => self.versions.iter().find(|version| ids.identifies(id, version)),
        }
    }

    fn object(&self, target: Target, ids: &Ids) -> Option<&Version> {
        self.find(target, ids).filter(|version| version.content.is_some())
    }

    fn holds(&self, condition: Condition) -> bool {
        let content = self.current().and_then(|current| current.content);
        match condition {
            Condition::None => true,
            Condition::Absent => content.is_none(),
            Condition::Matches(wanted) => content == Some(wanted),
        }
    }

    fn without(&self, remove: impl Fn(&Version) -> bool) -> Key {
        let mut next = self.clone();
        next.versions.retain(|version| !remove(version));
        next.current = next.current().map(|current| current.write);
        next
    }

    fn with(mut self, version: Version) -> Key {
        self.current = version.content.map(|_| version.write);
        self.versions.push(version);
        self
    }

    /// The states that an event can lead to. There are none if this state contradicts its response.
    pub fn apply(&self, event: &Event, ids: &Ids) -> Vec<Key> {
        let unchanged_if = |fits: bool| if fits { vec![self.clone()] } else { Vec::new() };
        if event.outcome == Outcome::Conflict {
            return unchanged_if(!event.operation.is_read());
        }
        let changed = match event.operation {
            Operation::Put(_, condition) | Operation::Delete(condition) if !self.holds(condition) => {
                Err(Outcome::Unmet)
            }
            Operation::Put(content, _) => return self.write(event, Some(content), ids),
            Operation::Delete(_) => return self.write(event, None, ids),
            Operation::DeleteVersion { name, bypass } => self.delete_version(event.api, name, bypass, ids),
            Operation::Restore(id) => match self.object(Target::Version(Name::Id(id)), ids) {
                Some(version) => Ok((Key { current: Some(version.write), ..self.clone() }, None)),
                None => Err(Outcome::Unmet),
            },
            Operation::Edit(target, edit) => self.edit(target, edit, ids),
            Operation::CopySource(target, _) | Operation::Get(target) | Operation::GetTag(target) => {
                return unchanged_if(read_fits(event, self.object(target, ids), ids));
            }
            Operation::List | Operation::ListVersions => {
                return unchanged_if(matches!(event.outcome, Outcome::Listed(_)));
            }
        };
        match (changed, &event.outcome) {
            (Ok((next, _)), Outcome::Unknown) => vec![next],
            (Ok((next, edited)), Outcome::Done(name)) => {
                let fits = edited.is_none_or(|edited| ids.names(*name, event.api, &edited));
                if fits { vec![next] } else { Vec::new() }
            }
            (Ok(_), _) => Vec::new(),
            (Err(refusal), outcome) => unchanged_if(refusal == *outcome),
        }
    }

    /// A put or a delete whose condition holds.
    fn write(&self, event: &Event, content: Option<Content>, ids: &Ids) -> Vec<Key> {
        let reports_existence = content.is_none() && event.api == Api::Swift;
        let name = match event.outcome {
            Outcome::Unknown => None,
            Outcome::Done(name) if !reports_existence || self.current.is_some() => Some(name),
            Outcome::NothingToDelete(name) if reports_existence && self.current.is_none() => Some(name),
            _ => return Vec::new(),
        };
        let version = Version { write: event.number, content, ..Version::default() };
        let mut next = Vec::new();
        if matches!(event.versioning, Versioning::Enabled | Versioning::Changing) {
            match name {
                Some(Name::Id(id)) => next.push(self.clone().with(Version { id: Some(id), ..version })),
                Some(Name::Null) => {}
                None => next.extend(self.with_any_id(version, ids)),
            }
        }
        if event.versioning != Versioning::Enabled && name.is_none_or(|name| name == Name::Null) {
            next.extend(self.replace(event, Version { null: true, ..version }, ids));
        }
        next
    }

    fn with_any_id(&self, version: Version, ids: &Ids) -> Vec<Key> {
        let listed =
            ids.unclaimed.iter().filter(|(_, content)| *content == version.content).map(|(id, _)| id);
        let mentioned = ids.mentioned.iter().filter(|_| version.content.is_some());
        let named = listed.chain(mentioned).filter(|id| !self.used.contains(id)).map(|id| {
            let mut next = self.clone().with(Version { id: Some(*id), ..version });
            next.used.push(*id);
            next
        });
        named.chain([self.clone().with(version)]).collect()
    }

    /// The states in which the null version has become an ordinary one, with any ID that may be its own.
    fn name_null(mut self, ids: &Ids) -> Vec<Key> {
        let Some(index) = self.versions.iter().position(|version| version.null) else { return vec![self] };
        (self.versions[index].null, self.versions[index].was_null) = (false, true);
        let content = self.versions[index].content;
        let listed = ids.unclaimed.iter().filter(|(_, listed)| *listed == content).map(|(id, _)| id);
        let mentioned = ids.mentioned.iter().filter(|_| content.is_some());
        let named = listed.chain(mentioned).filter(|id| !self.used.contains(id)).map(|id| {
            let mut next = self.clone();
            next.versions[index].id = Some(*id);
            next.used.push(*id);
            next
        });
        named.chain([self.clone()]).collect()
    }

    /// A write that keeps no version.
    fn replace(&self, event: &Event, version: Version, ids: &Ids) -> Vec<Key> {
        let finish = |key: Key| match version.content {
            Some(_) => key.name_null(ids).into_iter().map(|key| key.with(version)).collect(),
            None => vec![Key { current: None, ..key }],
        };
        match (event.versioning, event.api) {
            (Versioning::Never, _) => finish(self.without(|_| true)),
            (_, Api::S3) => vec![self.without(|old| old.null).with(version)],
            // Swift replaces a current null version, unless an earlier change has moved it among the versions.
            (_, Api::Swift) => {
                let replaced = self.without(|old| old.null && Some(old.write) == self.current);
                [finish(replaced), finish(self.clone())].concat()
            }
        }
    }

    fn delete_version(&self, api: Api, name: Name, bypass: bool, ids: &Ids) -> Changed {
        let selected = |version: &Version| match name {
            Name::Null => version.null,
            Name::Id(id) => ids.identifies(id, version),
        };
        let mut next = self.without(selected);
        if self.versions.iter().any(|version| selected(version) && version.is_locked(bypass)) {
            return Err(Outcome::Locked);
        }
        match api {
            Api::Swift if next == *self => return Err(Outcome::Unmet),
            Api::S3 if self.latest().is_some_and(selected) => {
                next.current = next.versions.last().and_then(|newest| newest.content.map(|_| newest.write));
            }
            Api::Swift | Api::S3 => {}
        }
        Ok((next, None))
    }

    fn edit(&self, target: Target, edit: Edit, ids: &Ids) -> Changed {
        let mut edited = *self.object(target, ids).ok_or(Outcome::Unmet)?;
        match edit {
            Edit::Tag(tag) => edited.tag = tag,
            Edit::Metadata(_) if edited.is_locked(false) => return Err(Outcome::Locked),
            Edit::Metadata(metadata) => edited.metadata = metadata,
            Edit::Retention { until, bypass: false } if until < edited.retention => {
                return Err(Outcome::Locked);
            }
            Edit::Retention { until, .. } => edited.retention = until,
            Edit::LegalHold(held) => edited.legal_hold = held,
        }
        let mut next = self.clone();
        next.versions.iter_mut().filter(|old| old.write == edited.write).for_each(|old| *old = edited);
        // Swift's POST does not say which version it changed.
        Ok((next, (!matches!(edit, Edit::Metadata(_))).then_some(edited)))
    }

    /// The state after [`Rules::Noncurrent`] has removed these versions, if it may.
    pub fn expire_versions(&self, expired: impl Fn(&Version) -> bool) -> Option<Key> {
        let marker = self.latest().is_some_and(|latest| latest.content.is_none() && expired(latest));
        let removed = |version: &Version| marker || expired(version);
        let allowed = |version: &Version| !version.is_locked(false) && Some(version.write) != self.current;
        let mut all = self.versions.iter().filter(|version| removed(version)).peekable();
        (all.peek().is_some() && all.all(allowed)).then(|| self.without(removed))
    }

    /// The expiries under [`Rules::Noncurrent`] that an event could notice. Any other can as well happen later.
    pub fn expire_before(&self, event: &Event, ids: &Ids) -> Vec<Key> {
        let target = match event.operation {
            Operation::DeleteVersion { name, .. } => Target::Version(name),
            Operation::Restore(id) => Target::Version(Name::Id(id)),
            Operation::CopySource(target, _)
            | Operation::Edit(target, _)
            | Operation::Get(target)
            | Operation::GetTag(target) => target,
            _ => return Vec::new(),
        };
        let Some(selected) = self.find(target, ids) else { return Vec::new() };
        let mut states = Vec::from_iter(self.expire_versions(|version| version.write == selected.write));
        if matches!(event.operation, Operation::DeleteVersion { .. })
            && (self.current.is_none() || self.is_latest(selected))
        {
            // The newest remaining version decides what is current afterwards.
            let mut key = self.clone();
            for newest in self.versions.iter().rev().filter(|version| version.write != selected.write) {
                let Some(next) = key.expire_versions(|version| version.write == newest.write) else { break };
                states.push(next.clone());
                key = next;
            }
        }
        states
    }

    /// The states after [`Rules::OddTags`] has deleted the current object, if it may.
    pub fn expire_current(&self, versioning: Versioning, ids: &Ids) -> Vec<Key> {
        if self.current().is_none_or(|current| current.tag % 2 == 0) {
            return Vec::new();
        }
        if versioning == Versioning::Never {
            return vec![self.without(|_| true)];
        }
        let write = self.versions.iter().map(|version| version.write + 1).fold(EXPIRED, u32::max);
        self.with_any_id(Version { write, ..Version::default() }, ids)
    }
}

/// The next state and the version that the response names, or the response that refuses the request.
type Changed = Result<(Key, Option<Version>), Outcome>;

fn read_fits(event: &Event, version: Option<&Version>, ids: &Ids) -> bool {
    let version = match event.operation {
        // A copy cannot read its own write.
        Operation::CopySource(_, content) => {
            version.filter(|source| source.content == Some(content) && source.write != event.number)
        }
        _ => version,
    };
    let Some(version) = version else { return event.outcome == Outcome::Unmet };
    match (event.operation, &event.outcome) {
        (Operation::CopySource(..), Outcome::Done(_)) => true,
        (Operation::GetTag(_), Outcome::Tag(name, tag)) => {
            ids.names(*name, event.api, version) && *tag == version.tag
        }
        (Operation::Get(_), Outcome::Object(Seen { entry, metadata, retention, legal_hold })) => {
            let lock = (*retention, *legal_hold) == (version.retention, version.legal_hold);
            ids.describes(entry, event.api, version)
                && *metadata == version.metadata
                && (lock || event.api == Api::Swift)
        }
        _ => false,
    }
}
