//! The sources of the settings: `kodiak.toml`, then drop-in files, then variables. The last two are *overrides*.
//! [`shared`] settings apply to the keys that none of them sets.

pub(crate) mod entries;
mod environment;
mod files;
pub mod inherited;
pub mod listing;
mod near_miss;
pub mod salvage;
pub mod shared;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use toml::Table;

use crate::config::settings::{Settings, units};
use entries::{Entries, Entry, dotted, is_within};
use environment::Environment;
pub(crate) use environment::FOLDERS;
pub use environment::ignore_saved_environment;
pub(crate) use near_miss::near_misses;

/// The drop-in directory beside `kodiak.toml`.
const DROP_INS: &str = "kodiak.d";
/// The overrides in a recovery kit.
pub const RECOVERED: &str = "kodiak.d/00-recovered.toml";
/// The keys that describe a standalone node's storage policies.
pub const POLICY_KEYS: &[&str] = &[
    "cluster.object_rings",
    "cluster.protection",
    "cluster.mode",
    "cluster.default_policy",
    "proxy.swift.policies",
];
/// The other keys that a restore writes itself.
const RESTORED_KEYS: &[&str] = &[
    "cluster.account_ring",
    "cluster.container_ring",
    "cluster.folder",
    "cluster.placement_key",
    "identity.master_key",
    "storage.devices",
];

/// All sources, as they were at one moment.
#[derive(Clone, Default)]
pub struct Layers {
    file: PathBuf,
    text: String,
    base: Entries,
    shared: shared::Shared,
    overrides: Entries,
    environment: Environment,
}

/// Leaves out the values, some of which are secret.
impl fmt::Debug for Layers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Layers").field("file", &self.file).finish_non_exhaustive()
    }
}

impl Layers {
    pub fn read(file: &Path) -> Result<Layers> {
        Layers::with_text(file, files::read(file)?)
    }

    fn with_text(file: &Path, text: String) -> Result<Layers> {
        let base = files::parse(file, &text)?;
        let environment = Environment::read(file)?;
        let mut layers = Layers { file: file.to_owned(), text, base, environment, ..Layers::default() };

        let beside = file.with_file_name(DROP_INS);
        if beside.is_symlink() || beside.exists() {
            layers.overrides = files::drop_ins(&beside)?;
        }
        for folder in layers.environment.folders() {
            layers.overrides.merge(&files::drop_ins(&folder).context(FOLDERS)?);
        }
        let variables = layers.environment.entries(layers.merged())?;
        layers.overrides.merge(&variables);
        Ok(layers)
    }

    /// The path of `kodiak.toml`.
    pub fn file(&self) -> &Path {
        &self.file
    }

    fn merged(&self) -> Entries {
        let mut merged = self.base.clone();
        merged.merge(&self.shared.entries);
        merged.merge(&self.overrides);
        merged
    }

    /// The merged values, without defaults.
    pub fn table(&self) -> Table {
        self.merged().table()
    }

    /// The settings, with paths as they were written. An error names the source of the wrong value.
    pub fn settings(&self) -> Result<Settings> {
        let settings = if self.overrides.0.is_empty() && self.shared.entries.0.is_empty() {
            units::parse(&self.text).with_context(|| format!("cannot parse {}", self.file.display()))?
        } else {
            let locate = |key: &[String]| {
                let sources = [&self.overrides, &self.shared.entries, &self.base];
                let entry = sources.into_iter().find_map(|entries| entries.within(key));
                entry.map_or_else(|| self.file.display().to_string(), |entry| entry.origin.to_string())
            };
            units::parse_merged(&toml::to_string(&self.table())?, Some(&locate))
                .context("invalid settings")?
        };
        Ok(Settings { layers: Arc::new(self.clone()), ..settings })
    }

    /// The layers after `kodiak.toml` gets this text. Fails if an override would hide a change.
    pub fn edited(&self, text: &str) -> Result<Layers> {
        let edited = Layers { text: text.to_owned(), base: files::parse(&self.file, text)?, ..self.clone() };
        for key in self.base.differences(&edited.base) {
            let hides =
                |entry: &&Entry| !entry.value.is_table() && edited.base.value(&key) != Some(&entry.value);
            refuse(self.overrides.get(&key).filter(hides))?;
        }
        Ok(edited)
    }

    /// These layers, with the dotted `sections` taken from `newer`.
    pub(crate) fn with_sections(&self, newer: &Layers, sections: &[&str]) -> Layers {
        let mix = |old: &Entries, new: &Entries| {
            let kept = old.0.iter().filter(|entry| !is_within(&entry.key, sections));
            let mut mixed = Entries(kept.cloned().collect());
            mixed.merge(&Entries(
                new.0.iter().filter(|entry| is_within(&entry.key, sections)).cloned().collect(),
            ));
            mixed
        };
        let base = mix(&self.base, &newer.base);
        let overrides = mix(&self.overrides, &newer.overrides);
        let mut shared = newer.shared.clone();
        shared.entries = mix(&self.shared.entries, &newer.shared.entries);
        Layers { text: base.table().to_string(), base, shared, overrides, ..self.clone() }
    }

    /// For a command that is about to change these dotted keys in `kodiak.toml`.
    pub fn require_editable(&self, keys: &[&str]) -> Result<()> {
        refuse(self.overrides.0.iter().find(|entry| is_within(&entry.key, keys)))
    }

    /// The content of [`RECOVERED`].
    pub fn overrides_for_kit(&self) -> Table {
        let mut kept = self.overrides.clone();
        kept.0.retain(|entry| !is_within(&entry.key, POLICY_KEYS) && !is_within(&entry.key, RESTORED_KEYS));
        kept.table()
    }

    /// Whether there are directories whose changes a running node applies by itself.
    pub(crate) fn is_watched(&self) -> bool {
        !self.environment.folders().is_empty()
    }

    /// The files that are in those directories now.
    pub(crate) fn watched_files(&self) -> Vec<PathBuf> {
        self.environment.folders().iter().flat_map(|folder| files::list(folder).unwrap_or_default()).collect()
    }

    /// The variables of this process that the server did not have at its last start.
    pub fn new_variables(&self) -> Vec<String> {
        self.environment.unsaved(&self.file)
    }

    /// Lets commands see this server's variables.
    pub(crate) fn save_environment(&self) {
        if let Err(error) = self.environment.save(&self.file) {
            tracing::warn!("give commands the same KODIAK__ variables and {FOLDERS} as this node: {error:#}");
        }
    }
}

fn refuse(overriding: Option<&Entry>) -> Result<()> {
    let Some(Entry { key, origin, .. }) = overriding else { return Ok(()) };
    bail!("a change of {} in kodiak.toml has no effect, because it is overridden ({origin})", dotted(key))
}

/// One document with the values of a kit's configuration and of its [`RECOVERED`] file.
pub(crate) fn with_recovered(configuration: &str, recovered: &[u8]) -> Result<String> {
    let mut merged = files::parse(Path::new(super::data::CONFIG), configuration)?;
    merged.merge(&files::parse(Path::new(RECOVERED), std::str::from_utf8(recovered)?)?);
    Ok(toml::to_string(&merged.table())?)
}
