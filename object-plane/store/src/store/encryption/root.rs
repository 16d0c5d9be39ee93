//! Root keys, which wrap the master keys and are never stored on the devices.

use std::path::Path;

use zeroize::Zeroizing;

use super::KeyError;
use super::key::Key;

/// The root keys of this node, the preferred one first: those in `file`, then one derived from the cluster's secret.
///
/// The file is read on each call, so an operator can change it without a restart.
pub(super) fn root_keys(file: Option<&Path>, cluster_secret: Option<&Key>) -> Result<Vec<Key>, KeyError> {
    let mut keys = file.map(read).transpose()?.unwrap_or_default();
    keys.extend(cluster_secret.map(|secret| secret.derive("kodiak root key", &[])));
    Ok(keys)
}

pub(super) fn read(file: &Path) -> Result<Vec<Key>, KeyError> {
    let failed =
        |why: String| KeyError::Unavailable(format!("cannot use the root key {}: {why}", file.display()));
    let text = Zeroizing::new(std::fs::read_to_string(file).map_err(|error| failed(error.to_string()))?);
    parse(&text).map_err(failed)
}

/// Errors give the number of a line, never its text.
pub fn parse(text: &str) -> Result<Vec<Key>, String> {
    let lines = (1..).zip(text.trim_start_matches('\u{feff}').lines().map(str::trim));
    let keys = lines
        .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
        .map(|(number, line)| {
            Key::from_hex(line).ok_or_else(|| format!("line {number} is not 64 hex digits"))
        })
        .collect::<Result<Vec<Key>, String>>()?;
    if keys.is_empty() { Err("the file contains no key".into()) } else { Ok(keys) }
}
