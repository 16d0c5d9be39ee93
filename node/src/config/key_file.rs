//! Key files in a new data folder. One that exists may be the only way to read some disks, so it is never replaced.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::config::data::{new_key, write_secret};
use crate::output::tell;

fn read(path: &Path) -> Result<Option<String>> {
    match std::fs::read_to_string(path) {
        // A dangling link may lead to a disk that is not mounted yet.
        Err(error) if error.kind() == ErrorKind::NotFound && !path.is_symlink() => Ok(None),
        text => text.map(Some).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Returns the 256-bit key in the file, and generates one if the file is missing.
pub fn read_or_create(path: &Path) -> Result<String> {
    let Some(text) = read(path)? else {
        let key = new_key();
        return write_secret(path, key.as_bytes()).map(|()| key);
    };
    hex::decode_to_slice(text.trim(), &mut [0; 32]).ok().with_context(|| {
        format!(
            "{} must contain exactly 64 hex digits. Correct it, or move it away to get a new key",
            path.display()
        )
    })?;
    tell!("Using the existing key in {}.", path.display());
    Ok(text.trim().to_owned())
}

/// Stores the cluster's key or certificate, and refuses a file that has another.
pub fn adopt(path: &Path, key: &str) -> Result<()> {
    let Some(existing) = read(path)? else { return write_secret(path, key.as_bytes()) };
    ensure!(
        existing.split_whitespace().eq(key.split_whitespace()),
        "{} differs from the cluster's. Move it to a safe place, and run this command again with the same token",
        path.display()
    );
    Ok(())
}
