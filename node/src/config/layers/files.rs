//! Reads `kodiak.toml` and drop-in directories.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use toml::Value;

use super::entries::{Entries, Origin};
use crate::config::settings::units;

/// Kubernetes replaces all files of a mounted ConfigMap at once, by changing this link.
const GENERATION: &str = "..data";

pub fn read(file: &Path) -> Result<String> {
    let bytes = std::fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    let text = String::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    text.ok_or_else(|| anyhow!("cannot read {}: it is not UTF-8 text. Save it as UTF-8", file.display()))
}

pub fn parse(file: &Path, text: &str) -> Result<Entries> {
    let (table, lines) =
        units::parse_table(text).with_context(|| format!("cannot parse {}", file.display()))?;
    let mut entries = Entries::of(table);
    for entry in &mut entries.0 {
        entry.origin = Origin::Line(file.to_owned(), lines.get(&entry.key).copied().unwrap_or(1));
    }
    Ok(entries)
}

/// The paths in a directory, in order, without hidden ones.
pub fn list(folder: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(folder).with_context(|| format!("cannot list {}", folder.display()))? {
        let name = entry?.file_name();
        if !name.as_encoded_bytes().starts_with(b".") {
            files.push(folder.join(name));
        }
    }
    files.sort();
    Ok(files)
}

/// Merges a directory's TOML files. It never mixes two generations of a ConfigMap.
pub fn drop_ins(folder: &Path) -> Result<Entries> {
    let generation = || std::fs::read_link(folder.join(GENERATION)).ok();
    loop {
        let before = generation();
        let source = before.as_ref().map_or_else(|| folder.to_owned(), |name| folder.join(name));
        let entries = merge_files(&source, folder);
        if generation() == before {
            return entries;
        }
    }
}

fn merge_files(source: &Path, shown: &Path) -> Result<Entries> {
    let mut entries = Entries::default();
    for file in list(source)? {
        if is_toml(&file) {
            // Docker creates a directory in place of a missing file, and a pipe would block.
            ensure!(file.is_file(), "{} is not a regular file, or is a broken link", file.display());
            entries.merge(&parse(&shown.join(file.strip_prefix(source)?), &read(&file)?)?);
        }
    }
    entries.0.iter_mut().for_each(|entry| restore_integers(&mut entry.value));
    Ok(entries)
}

/// Like [`drop_ins`], but skips what cannot be read or parsed.
pub fn readable_drop_ins(folder: &Path) -> Entries {
    let mut entries = Entries::default();
    for file in list(folder).unwrap_or_default().iter().filter(|file| is_toml(file) && file.is_file()) {
        entries.merge(&read(file).and_then(|text| parse(file, &text)).unwrap_or_default());
    }
    entries.0.iter_mut().for_each(|entry| restore_integers(&mut entry.value));
    entries
}

fn is_toml(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("toml"))
}

/// Helm writes every number as a float. Keys that take a float also take an integer.
fn restore_integers(value: &mut Value) {
    match value {
        Value::Float(number) if number.fract() == 0.0 && number.abs() < 2_f64.powi(53) => {
            *value = Value::Integer(*number as i64);
        }
        Value::Array(items) => items.iter_mut().for_each(restore_integers),
        Value::Table(table) => table.iter_mut().for_each(|(_, value)| restore_integers(value)),
        _ => {}
    }
}
