//! Finds hidden keys on a drive of MinIO.
//!
//! Each key is a directory with a file `xl.meta`. MinIO's listings do not look inside such a directory.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::message_pack::Reader;
use super::xl_meta::{self, Version};

const METADATA: &str = "xl.meta";
/// The name in releases before 2020.
const LEGACY_METADATA: &str = "xl.json";
/// Stands for the slash at the end of a key.
const FOLDER_SUFFIX: &str = "__XLDIR__";
/// The MessagePack that precedes the array of server pools in `pool.bin`.
const POOLS_FIELD: &[u8] = b"\xa1v\x01\xa3pls";

#[derive(Deserialize)]
struct Format {
    id: String,
    xl: Pool,
}

#[derive(Deserialize)]
struct Pool {
    /// The id of this drive.
    this: String,
    sets: Vec<Vec<String>>,
}

/// A drive and its place in the deployment, from which the server tells what is left to scan.
#[derive(Serialize)]
pub(super) struct Drive {
    #[serde(skip)]
    path: PathBuf,
    pub(super) deployment: String,
    pool_count: u64,
    /// A server pool goes by the id of its first drive.
    pool: String,
    pool_size: usize,
    position: usize,
    set: usize,
}

impl Drive {
    pub(super) fn open(path: &Path) -> Result<Drive> {
        let file = path.join(".minio.sys/format.json");
        let invalid = || format!("cannot read {}. Give a directory that `minio server` uses", file.display());
        let Format { id, xl } =
            serde_json::from_slice(&fs::read(&file).with_context(invalid)?).with_context(invalid)?;
        let pools = read_if_present(&path.join(".minio.sys/pool.bin").join(METADATA))?;

        let drives = xl.sets.concat();
        Ok(Drive {
            path: path.to_owned(),
            deployment: id,
            pool_count: pools.as_deref().and_then(pool_count).unwrap_or(0),
            pool: drives.first().with_context(invalid)?.clone(),
            pool_size: drives.len(),
            position: drives.iter().position(|id| *id == xl.this).with_context(invalid)?,
            set: xl.sets.iter().position(|set| set.contains(&xl.this)).with_context(invalid)?,
        })
    }

    pub(super) fn buckets(&self) -> Result<Vec<String>> {
        let mut names = Listing::of(&self.path)?.directories;
        names.retain(|name| !name.starts_with('.') && name != "lost+found");
        Ok(names)
    }

    /// Adds the hidden keys to `found`, and returns the number of the other keys.
    pub(super) fn find_hidden(&self, bucket: &str, found: &mut BTreeSet<String>) -> Result<u64> {
        search(&self.path.join(bucket), "", false, found)
    }

    /// `None` if the key's metadata is missing or damaged, so that MinIO cannot use this drive for it either.
    pub(super) fn versions(&self, bucket: &str, key: &str) -> Result<Option<Vec<Version>>> {
        let name = key.strip_suffix('/').map_or(key.to_owned(), |folder| format!("{folder}{FOLDER_SUFFIX}"));
        let directory = self.path.join(bucket).join(name);
        let file = directory.join(METADATA);
        match read_if_present(&file)? {
            Some(bytes) => xl_meta::versions(&bytes).with_context(|| unreadable(&file)),
            None => {
                Ok(read_if_present(&directory.join(LEGACY_METADATA))?.map(|_| vec![Version::unversioned()]))
            }
        }
    }
}

fn unreadable(path: &Path) -> String {
    format!("cannot read {}", path.display())
}

fn read_if_present(file: &Path) -> Result<Option<Vec<u8>>> {
    match fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => read.map(Some).with_context(|| unreadable(file)),
    }
}

/// The list of pools is erasure-coded. Its first shard, which one drive has inside this file, tells its length.
fn pool_count(metadata: &[u8]) -> Option<u64> {
    let start = metadata.windows(POOLS_FIELD.len()).position(|bytes| bytes == POOLS_FIELD)?;
    let mut pools = Reader { rest: &metadata[start + POOLS_FIELD.len()..] };
    pools.enter()
}

#[derive(Default)]
struct Listing {
    has_metadata: bool,
    directories: Vec<String>,
}

impl Listing {
    fn of(directory: &Path) -> Result<Listing> {
        let mut listing = Listing::default();
        let entries = match fs::read_dir(directory) {
            // A drive can miss a bucket's creation, and MinIO's lifecycle rules go on deleting keys.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(listing),
            entries => entries.with_context(|| unreadable(directory))?,
        };
        for entry in entries {
            let entry = entry.with_context(|| unreadable(directory))?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if entry.file_type().with_context(|| unreadable(directory))?.is_dir() {
                listing.directories.push(name);
            } else if name == METADATA || name == LEGACY_METADATA {
                listing.has_metadata = true;
            }
        }
        Ok(listing)
    }
}

/// `prefix` is the path of `directory` in its bucket, with a final slash. `is_hidden` says that it is inside a key's.
fn search(directory: &Path, prefix: &str, is_hidden: bool, found: &mut BTreeSet<String>) -> Result<u64> {
    let Listing { has_metadata, directories } = Listing::of(directory)?;
    if is_hidden && has_metadata {
        let key = prefix.trim_end_matches('/');
        found.insert(key.strip_suffix(FOLDER_SUFFIX).map_or(key.to_owned(), |folder| format!("{folder}/")));
    }

    let mut visible = u64::from(has_metadata && !is_hidden);
    for child in directories {
        visible +=
            search(&directory.join(&child), &format!("{prefix}{child}/"), is_hidden || has_metadata, found)?;
    }
    Ok(visible)
}
