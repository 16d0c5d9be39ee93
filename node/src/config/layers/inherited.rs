//! Keeps a member's overrides out of the `kodiak.toml` of a node that it admits.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use toml::{Table, Value};

use super::entries::{Entries, Entry, Key, Origin, dotted};
use super::{DROP_INS, FOLDERS, Layers};
use crate::config::data;
use crate::config::settings::Settings;

const JOINED: &str = "00-joined.toml";

/// A key that a drop-in file or variable sets on the admitting member.
#[derive(Clone, Serialize, Deserialize)]
pub struct Overridden {
    key: Key,
    /// How many of the key's leading names the member's `kodiak.toml` has.
    depth: usize,
    /// The value in that file.
    base: Option<Value>,
}

impl Layers {
    pub(crate) fn overridden(&self) -> Vec<Overridden> {
        let describe = |Entry { key, .. }: &Entry| Overridden {
            key: key.clone(),
            depth: depth(&self.base, key),
            base: self.base.value(key).cloned(),
        };
        self.overrides.0.iter().map(describe).collect()
    }
}

/// Whether both nodes name their encryption root key in an override. It is then not copied to the data directory.
pub(crate) fn has_own_root_key(folder: &Path, theirs: &[Overridden]) -> Result<bool> {
    let key = ["proxy", "encryption", "root_key"].map(str::to_owned);
    let own = Layers::with_text(&folder.join(data::CONFIG), String::new())?;
    let file = own.overrides.value(&key).and_then(Value::as_str);
    Ok(file.is_some_and(|file| folder.join(file).exists()) && theirs.iter().any(|it| it.key == key))
}

fn depth(entries: &Entries, key: &[String]) -> usize {
    (1..=key.len()).take_while(|length| entries.within(&key[..*length]).is_some()).count()
}

/// Writes a new member's configuration, and returns a note for its operator.
///
/// `local` is what the node chose itself, and `joined` adds the admitting member's effective settings. The overrides
/// among those go to a drop-in file, unless this node has its own source for them.
pub fn write(
    folder: &Path,
    local: &Settings,
    joined: &Settings,
    theirs: &[Overridden],
) -> Result<Option<String>> {
    if theirs.is_empty() {
        return data::write_settings(folder, joined).map(|()| None);
    }
    let file = folder.join(DROP_INS).join(JOINED);
    if file.exists() {
        // An interrupted join has left it.
        std::fs::remove_file(&file)?;
    }
    let own = Layers::with_text(&folder.join(data::CONFIG), toml::to_string(joined)?)?;
    let local = Entries::of(Table::try_from(local)?);
    let mut main = own.base.clone();
    let mut missing = Entries::default();
    let mut names = BTreeSet::new();
    for Overridden { key, depth: shared, base } in theirs {
        // A section that exists only through overrides goes as a whole, with its defaults.
        let root = &key[..key.len().min(1 + depth(&local, key).max(*shared))];
        let is_copied =
            |entry: &&Entry| entry.key.starts_with(root) && local.value(&entry.key) != Some(&entry.value);
        let copied = Entries(own.base.0.iter().filter(is_copied).cloned().collect());
        let is_chosen_here = root.len() == 2 && ["listen", "host", "master_key"].contains(&root[1].as_str());
        if copied.0.is_empty() || is_chosen_here {
            continue;
        }

        main.0.retain(|entry| copied.get(&entry.key).is_none());
        if let Some(value) = base {
            main.set(key.clone(), value.clone(), &Origin::Default);
        }
        if own.overrides.within(key).is_none() {
            missing.merge(&copied);
            names.insert(dotted(key));
        }
    }

    let names = Vec::from_iter(names).join(", ");
    let fact = format!("The member that admitted this node sets {names} in drop-in files or variables.");
    let note = if missing.0.is_empty() {
        None
    } else if own.is_watched() {
        Some(format!(
            "Warning: {fact} They were not copied, because this node has {FOLDERS}. Add them there."
        ))
    } else {
        data::make_folder(&folder.join(DROP_INS))?;
        data::write_secret(&file, toml::to_string(&missing.table())?.as_bytes())?;
        Some(format!("{fact} Their values are in {}.", file.display()))
    };
    data::write_settings(folder, &main.table())?;
    Ok(note)
}
