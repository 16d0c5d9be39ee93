//! The layer of `kodiak config set`: settings that are stored once for the whole cloud.
//!
//! A node's own files must be valid without it, and they win. Only a default that is spelt out in `kodiak.toml` does
//! not, because Kodiak writes most defaults there.

pub mod file;
pub mod history;
pub mod keys;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use toml::Value;

use super::Layers;
use super::entries::{Entries, Key, Origin, dotted};
use super::listing::values;
use history::History;

type Check = fn(&Layers) -> Result<()>;

#[derive(Clone, Default)]
pub struct Shared {
    pub history: History,
    /// The values that apply on this node.
    pub(super) entries: Entries,
    /// The keys that this node's own sources override, each with that source.
    pub overridden: BTreeMap<String, String>,
    /// The sections that are left out, each with the reason.
    pub invalid: BTreeMap<String, String>,
    /// Why the node's copy cannot be read.
    pub damage: Option<String>,
}

impl Layers {
    pub fn shared(&self) -> &Shared {
        &self.shared
    }

    pub(crate) fn without_shared(&self) -> Layers {
        Layers { shared: Shared::default(), ..self.clone() }
    }

    pub(crate) fn with_damaged_shared(&self, error: &anyhow::Error) -> Layers {
        Layers { shared: Shared { damage: Some(format!("{error:#}")), ..Shared::default() }, ..self.clone() }
    }

    /// Adds the values of `history` that are valid here, so that no change can keep a node from starting. `folder` holds
    /// the files that they name.
    pub(crate) fn with_shared(&self, history: History, folder: &Path) -> Layers {
        self.with_valid_shared(history, folder, |layers| layers.settings()?.check())
    }

    fn with_valid_shared(&self, history: History, folder: &Path, check: Check) -> Layers {
        let own = self.without_shared();
        let mut shared = Shared::default();
        let mut sections: BTreeMap<Key, Entries> = BTreeMap::new();
        for (name, (text, revision)) in history.values() {
            let (key, value) = match decode(name, text, folder) {
                Ok(decoded) => decoded,
                Err(error) => {
                    shared.invalid.insert(name.to_owned(), error.to_string());
                    continue;
                }
            };
            if let Some(source) = own.own_source(&key) {
                shared.overridden.insert(name.to_owned(), source.to_string());
            } else if own.can_use(&key) {
                let section = sections.entry(key[..key.len() - 1].to_vec()).or_default();
                section.set(key, value, &Origin::Shared(revision));
            }
        }

        shared.history = history;
        let mut layers = Layers { shared, ..own };
        let mut all = Entries::default();
        sections.values().for_each(|section| all.merge(section));
        if layers.try_to_add(&all, check).is_err() {
            layers.add_valid_sections(sections, check);
        }
        layers
    }

    /// One section can need another, as `[checkpoint]` needs its remote.
    fn add_valid_sections(&mut self, mut sections: BTreeMap<Key, Entries>, check: Check) {
        loop {
            let before = sections.len();
            sections.retain(|_, section| self.try_to_add(section, check).is_err());
            if sections.len() == before {
                break;
            }
        }
        for (name, section) in sections {
            if let Err(error) = self.try_to_add(&section, check) {
                self.shared.invalid.insert(dotted(&name), error.root_cause().to_string());
            }
        }
    }

    fn try_to_add(&mut self, entries: &Entries, check: Check) -> Result<()> {
        let mut next = self.clone();
        next.shared.entries.merge(entries);
        check(&next)?;
        *self = next;
        Ok(())
    }

    /// Whether this node has the service that `key` belongs to.
    pub(crate) fn can_use(&self, key: &[String]) -> bool {
        keys::required_section(key).is_none_or(|name| self.merged().within(&[name.to_owned()]).is_some())
    }

    /// The file or variable that would hide a shared value of `key`.
    fn own_source(&self, key: &[String]) -> Option<&Origin> {
        let written = || self.base.get(key).filter(|_| !self.has_default_at(key));
        self.overrides.get(key).or_else(written).map(|entry| &entry.origin)
    }

    fn has_default_at(&self, key: &[String]) -> bool {
        let mut without = self.clone();
        without.base.0.retain(|entry| entry.key != key);
        // The section stays, even if that was its only key.
        without.base.set(key[..key.len() - 1].to_vec(), toml::Table::new().into(), &Origin::Default);
        without.text = without.base.table().to_string();

        let effective = |layers: &Layers| values(&layers.settings().ok()?).ok()?.value(key).cloned();
        effective(&without).is_some_and(|default| Some(default) == effective(self))
    }

    /// The shared values within the dotted `sections` become part of `configuration`, the text of a `kodiak.toml`.
    pub(crate) fn inline_shared(configuration: &str, history: History, sections: &[&str]) -> Result<String> {
        let file = Path::new(crate::config::data::CONFIG);
        let base = super::files::parse(file, configuration)?;
        let own = Layers { file: file.into(), text: configuration.into(), base, ..Layers::default() };
        // A kit names no rings, so it fails the checks that involve several keys.
        let mut layers = own.with_valid_shared(history, Path::new(""), |layers| layers.settings().map(drop));
        layers.shared.entries.0.retain(|entry| super::entries::is_within(&entry.key, sections));
        Ok(toml::to_string(&layers.table())?)
    }
}

fn decode(name: &str, text: &str, folder: &Path) -> Result<(Key, Value)> {
    let key = keys::parse(name)?;
    ensure!(keys::is_shareable(&key), "only a later release of Kodiak can share {name}");
    let value: Value = text.parse().ok().with_context(|| format!("the value of {name} is not TOML"))?;
    match value.as_str().filter(|_| keys::holds_file(&key)) {
        Some(content) => Ok((key, folder.join(file::path_of(content)).to_string_lossy().as_ref().into())),
        None => Ok((key, value)),
    }
}
