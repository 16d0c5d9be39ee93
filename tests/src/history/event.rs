//! Requests and responses, reduced to what the model needs.

use std::fmt::{self, Display, Formatter};

use kodiak_storage_api::Timestamp;

use super::Versioning;

/// The protocol of a request.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Api {
    /// Amazon S3.
    S3,
    /// OpenStack Swift.
    Swift,
}

/// A version ID, numbered in the order in which clients first saw it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Id(pub u32);

/// The version ID in a response. A missing one counts as `null`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Name {
    Null,
    Id(Id),
}

/// The version that a request selects.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Target {
    Current,
    Version(Name),
}

/// The bytes and the ETag of an object.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Content {
    /// The write that first uploaded these bytes. A copy has the number of its source.
    pub data: u32,
    pub multipart: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Condition {
    None,
    Absent,
    Matches(Content),
}

/// A change to one version.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Edit {
    Tag(u32),
    /// Swift's POST.
    Metadata(u32),
    /// Governance retention until so many seconds after a date in the far future. 0 removes it.
    Retention {
        until: u32,
        bypass: bool,
    },
    LegalHold(bool),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Operation {
    /// A PUT, the completion of a multipart upload, or the write of a copy.
    Put(Content, Condition),
    /// The read of a copy, which requires this content.
    CopySource(Target, Content),
    Delete(Condition),
    DeleteVersion {
        name: Name,
        bypass: bool,
    },
    /// Swift's `PUT ?version-id=`.
    Restore(Id),
    Edit(Target, Edit),
    Get(Target),
    GetTag(Target),
    List,
    ListVersions,
}

/// A version as a response describes it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Entry {
    pub name: Name,
    /// `None` for a delete marker.
    pub content: Option<Content>,
    /// The number of the event that wrote it. S3's listings do not show this.
    pub write: Option<u32>,
    pub latest: bool,
}

/// The response to a GET. Swift does not show the lock.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Seen {
    pub entry: Entry,
    pub metadata: u32,
    pub retention: u32,
    pub legal_hold: bool,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Outcome {
    /// A 5xx, a timeout or a lost connection. The request may take effect later, at most once: see [`Event::supersedes`].
    Unknown,
    /// With the version that was created or edited.
    Done(Name),
    /// Swift's 404 to a DELETE, which still leaves a delete marker in a versioned container.
    NothingToDelete(Name),
    /// The version does not exist, or the condition does not hold.
    Unmet,
    Locked,
    /// A 409, which any write may get and which has no effect.
    Conflict,
    Object(Seen),
    Tag(Name, u32),
    Listed(Vec<Entry>),
    /// A response that is wrong in any state.
    Invalid(String),
}

/// One request. `begun` and `ended` are ticks of a counter that the clients of a key share.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Event {
    /// Identifies the request, and the version that it writes.
    pub number: u32,
    pub api: Api,
    pub node: usize,
    pub versioning: Versioning,
    pub operation: Operation,
    pub outcome: Outcome,
    pub begun: u32,
    pub ended: u32,
    /// The timestamps that its proxies can have issued for it. `None` unless every attempt has got a response.
    pub clock: Option<ClockRange>,
}

/// Bounds of a proxy's logical clock.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub struct ClockRange {
    /// Its next timestamp is later than this.
    pub(crate) earliest: Timestamp,
    /// It has issued none that is later than this.
    pub(crate) latest: Timestamp,
}

impl ClockRange {
    /// The clock is between these two timestamps.
    pub fn new(earliest: Timestamp, latest: Timestamp) -> ClockRange {
        ClockRange { earliest, latest }
    }

    pub(crate) fn union(self, other: ClockRange) -> ClockRange {
        ClockRange::new(self.earliest.min(other.earliest), self.latest.max(other.latest))
    }
}

impl Operation {
    pub fn is_read(self) -> bool {
        use Operation::{CopySource, Get, GetTag, List, ListVersions};
        matches!(self, CopySource(..) | Get(_) | GetTag(_) | List | ListVersions)
    }
}

impl Event {
    pub fn is_unknown(&self) -> bool {
        self.outcome == Outcome::Unknown
    }

    pub fn may_have_effect(&self) -> bool {
        let accepted =
            matches!(self.outcome, Outcome::Unknown | Outcome::Done(_) | Outcome::NothingToDelete(_));
        accepted && !self.operation.is_read()
    }

    pub fn ended_before(&self, other: &Event) -> bool {
        !self.is_unknown() && self.ended < other.begun
    }

    /// Whether `failed` can take effect only before this event. That holds for a write that got a 5xx, once a later put or
    /// delete is acknowledged, unless the clock of the later request's proxy is still behind.
    pub fn supersedes(&self, failed: &Event) -> bool {
        let is_acknowledged = matches!(self.outcome, Outcome::Done(_) | Outcome::NothingToDelete(_));
        let is_ahead = self.clock.zip(failed.clock).is_some_and(|(own, other)| own.earliest >= other.latest);
        matches!(self.operation, Operation::Put(..) | Operation::Delete(_))
            && is_acknowledged
            && failed.is_unknown()
            && failed.ended < self.begun
            && is_ahead
    }

    /// The versions that the response describes.
    pub fn entries(&self) -> &[Entry] {
        match &self.outcome {
            Outcome::Object(seen) => std::slice::from_ref(&seen.entry),
            Outcome::Listed(entries) => entries,
            _ => &[],
        }
    }
}

impl Display for Name {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Name::Null => f.write_str("null"),
            Name::Id(Id(number)) => write!(f, "v{number}"),
        }
    }
}

impl Display for Target {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Target::Current => f.write_str("current"),
            Target::Version(name) => name.fmt(f),
        }
    }
}

impl Display for Content {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", if self.multipart { "parts" } else { "data" }, self.data)
    }
}

impl Display for Condition {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Condition::None => Ok(()),
            Condition::Absent => f.write_str(" if absent"),
            Condition::Matches(content) => write!(f, " if {content}"),
        }
    }
}

impl Display for Operation {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Operation::Put(content, condition) => write!(f, "put {content}{condition}"),
            Operation::CopySource(target, content) => write!(f, "copy from {target} if {content}"),
            Operation::Delete(condition) => write!(f, "delete{condition}"),
            Operation::DeleteVersion { name, bypass: false } => write!(f, "delete {name}"),
            Operation::DeleteVersion { name, bypass: true } => write!(f, "delete {name} with bypass"),
            Operation::Restore(id) => write!(f, "restore {}", Name::Id(*id)),
            Operation::Edit(target, edit) => write!(f, "edit {target}: {edit:?}"),
            Operation::Get(target) => write!(f, "get {target}"),
            Operation::GetTag(target) => write!(f, "get tag of {target}"),
            Operation::List => f.write_str("list"),
            Operation::ListVersions => f.write_str("list versions"),
        }
    }
}

impl Display for Entry {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}=", if self.latest { "*" } else { "" }, self.name)?;
        match self.content {
            Some(content) => content.fmt(f)?,
            None => f.write_str("marker")?,
        }
        self.write.map_or(Ok(()), |write| write!(f, "#{write}"))
    }
}

impl Display for Outcome {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Done(Name::Null) => f.write_str("ok"),
            Outcome::Done(name) => write!(f, "ok, {name}"),
            Outcome::NothingToDelete(name) => write!(f, "404, {name}"),
            Outcome::Object(Seen { entry, metadata, retention, legal_hold }) => {
                write!(f, "{entry}, metadata {metadata}, retention {retention}, hold {legal_hold}")
            }
            Outcome::Tag(name, tag) => write!(f, "{name} has tag {tag}"),
            Outcome::Listed(entries) => {
                write!(f, "[{}]", entries.iter().map(Entry::to_string).collect::<Vec<_>>().join(" "))
            }
            other => write!(f, "{other:?}"),
        }
    }
}

impl Display for Event {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Event { number, api, node, versioning, operation, outcome, begun, ended, clock } = self;
        let (api, versioning) = (format!("{api:?}"), format!("{versioning:?}"));
        write!(
            f,
            "{begun:>3}..{ended:<3} #{number:<3} node {node} {api:<5} {versioning:<9} {operation} -> {outcome}"
        )?;
        match clock {
            Some(clock) if !operation.is_read() => write!(f, " (clock {}..{})", clock.earliest, clock.latest),
            _ => Ok(()),
        }
    }
}
