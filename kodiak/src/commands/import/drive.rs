//! Finds hidden keys on a drive of MinIO.
//!
//! Each key is a directory with a file `xl.meta`. MinIO's listings do not look inside such a directory.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

/// The second name is that of releases before 2020.
const METADATA: [&str; 2] = ["xl.meta", "xl.json"];
/// Stands for the slash at the end of a key.
const FOLDER_SUFFIX: &str = "__XLDIR__";

#[derive(Deserialize)]
struct Format {
    xl: Pool,
}

#[derive(Deserialize)]
struct Pool {
    /// The id of this drive.
    this: String,
    sets: Vec<Vec<String>>,
}

/// An erasure set goes by the id of its first drive.
#[derive(Serialize)]
pub(super) struct Drive {
    #[serde(skip)]
    path: PathBuf,
    pub(super) set: String,
    pub(super) sets: Vec<String>,
}

impl Drive {
    pub(super) fn open(path: &Path) -> Result<Drive> {
        let file = path.join(".minio.sys/format.json");
        let invalid = || format!("cannot read {}. Give a directory that `minio server` uses", file.display());
        let Format { xl } =
            serde_json::from_slice(&fs::read(&file).with_context(invalid)?).with_context(invalid)?;
        ensure!(
            !path.join(".minio.sys/buckets/.healing.bin").exists(),
            "MinIO is healing {}, so it lacks keys. Give another drive of its erasure set",
            path.display()
        );

        let own = xl.sets.iter().find(|set| set.contains(&xl.this)).and_then(|set| set.first());
        Ok(Drive {
            path: path.to_owned(),
            set: own.with_context(invalid)?.clone(),
            sets: xl.sets.iter().filter_map(|set| set.first().cloned()).collect(),
        })
    }

    /// Calls `found` with each hidden key and its metadata file.
    pub(super) fn find_hidden(&self, bucket: &str, found: &mut dyn FnMut(&str, &Path)) -> Result<()> {
        search(&self.path.join(bucket), "", false, found)
    }
}

/// `prefix` is the path of `directory` in its bucket, with a final slash. `is_hidden` says that it is inside a key's.
fn search(directory: &Path, prefix: &str, is_hidden: bool, found: &mut dyn FnMut(&str, &Path)) -> Result<()> {
    let unreadable = || format!("cannot read {}", directory.display());
    let mut metadata = None;
    let mut children = Vec::new();
    for entry in fs::read_dir(directory).with_context(unreadable)? {
        let entry = entry.with_context(unreadable)?;
        let name = entry.file_name();
        if entry.file_type().with_context(unreadable)?.is_dir() {
            children.push(name);
        } else if METADATA.iter().any(|known| name == *known) {
            metadata = Some(entry.path());
        }
    }

    if is_hidden && let Some(metadata) = &metadata {
        let key = prefix.trim_end_matches('/');
        match key.strip_suffix(FOLDER_SUFFIX) {
            Some(folder) => found(&format!("{folder}/"), metadata),
            None => found(key, metadata),
        }
    }
    children.sort();
    for child in children {
        let prefix = format!("{prefix}{}/", child.to_string_lossy());
        search(&directory.join(child), &prefix, is_hidden || metadata.is_some(), found)?;
    }
    Ok(())
}
