//! What a client may read, given the responses that it has received.
//!
//! A write that failed is *undecided*. It may take effect at any time, until a later write is acknowledged.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;

/// A key of an unversioned bucket, one version of a key, or the current version of a key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Name {
    pub bucket: &'static str,
    pub key: String,
    pub version: Option<String>,
}

impl Name {
    pub fn without_version(&self) -> Name {
        Name { version: None, ..self.clone() }
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.bucket, self.key)?;
        self.version.iter().try_for_each(|id| write!(f, "?versionId={id}"))
    }
}

#[derive(Clone, PartialEq, Default)]
pub enum Value {
    #[default]
    Absent,
    DeleteMarker,
    Object(Bytes),
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Absent => f.write_str("nothing"),
            Value::DeleteMarker => f.write_str("a delete marker"),
            Value::Object(body) => {
                write!(f, "{} bytes with hash {}", body.len(), &blake3::hash(body).to_hex()[..8])
            }
        }
    }
}

#[derive(Default, Debug)]
pub struct Register {
    pub value: Value,
    pub undecided: Vec<Value>,
    /// The value is that of a failed write, whose listing entry may follow two minutes later.
    pub listing_may_lag: bool,
}

impl Register {
    pub fn may_exist(&self) -> bool {
        self.undecided.iter().chain([&self.value]).any(|value| *value != Value::Absent)
    }

    pub fn must_exist(&self) -> bool {
        self.undecided.iter().chain([&self.value]).all(|value| *value != Value::Absent)
    }
}

/// The writes to a key of a versioned bucket.
#[derive(Default)]
pub struct History {
    /// Oldest first.
    acknowledged: Vec<Name>,
    /// They can appear under version IDs that the client never received.
    undecided: Vec<Value>,
}

#[derive(Default)]
pub struct Model {
    pub registers: BTreeMap<Name, Register>,
    pub histories: BTreeMap<Name, History>,
}

impl Model {
    pub fn acknowledged(&mut self, name: Name, value: Value) {
        if name.version.is_some() && value != Value::Absent {
            self.histories.entry(name.without_version()).or_default().acknowledged.push(name.clone());
        }

        let register = self.registers.entry(name).or_default();
        // A delete that finds nothing writes nothing, so an undecided write can still follow it.
        let may_be_skipped = value == Value::Absent && !register.must_exist();
        register.undecided.retain(|undecided| may_be_skipped && *undecided != Value::Absent);
        register.value = value;
        register.listing_may_lag = false;
    }

    pub fn failed(&mut self, name: Name, value: Value) {
        if crate::is_versioned(name.bucket) && name.version.is_none() {
            self.histories.entry(name).or_default().undecided.push(value);
        } else {
            self.registers.entry(name).or_default().undecided.push(value);
        }
    }

    /// Checks a read. An undecided write that was read has taken effect, and no earlier one can any more.
    pub fn read(&mut self, name: &Name, value: Value) {
        let register = self.registers.get_mut(name).unwrap();
        if value != register.value {
            let Some(at) = register.undecided.iter().position(|undecided| *undecided == value) else {
                panic!("{name} returned {value:?}, but the model has {register:?}");
            };
            register.undecided.drain(..=at);
            register.listing_may_lag = true;
            register.value = value;
        }
    }

    /// Checks the listings of all buckets, and learns the version IDs of undecided writes.
    pub fn listed(&mut self, names: &[Name]) {
        for name in names {
            let history = self.histories.get(&name.without_version());
            let undecided = history.map(|history| history.undecided.clone()).unwrap_or_default();
            let register =
                self.registers.entry(name.clone()).or_insert(Register { undecided, ..Register::default() });
            assert!(
                register.may_exist() || register.listing_may_lag,
                "{name} is listed, but was deleted or never written"
            );
        }
        for (name, register) in &self.registers {
            let must_be_listed = register.must_exist() && !register.listing_may_lag;
            assert!(!must_be_listed || names.contains(name), "{name} is not listed: {register:?}");
        }
    }

    /// What a read of a versioned key returns, unless that depends on an undecided write.
    pub fn current(&self, key: &Name) -> Option<Value> {
        let history = self.histories.get(key).filter(|history| history.undecided.is_empty())?;
        let mut versions = history.acknowledged.iter().map(|name| &self.registers[name]);
        match versions.rfind(|version| version.may_exist()) {
            Some(newest) if !newest.undecided.is_empty() => None,
            Some(Register { value: object @ Value::Object(_), .. }) => Some(object.clone()),
            _ => Some(Value::Absent),
        }
    }

    pub fn names(&self, wanted: impl Fn(&Register) -> bool) -> Vec<Name> {
        self.registers.iter().filter(|(_, register)| wanted(register)).map(|(name, _)| name.clone()).collect()
    }
}
