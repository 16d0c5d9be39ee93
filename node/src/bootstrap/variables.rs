//! Reads environment variables, and secrets that may be in a file instead.

use std::collections::HashSet;
use std::env::{self, VarError};
use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};

use crate::config::data::CONFIG;
use crate::config::layers::near_misses;
use crate::output::complain;

const MAX_LENGTH: usize = 256;
/// Found in the placeholders of manuals and templates, once punctuation is removed.
const PLACEHOLDERS: [&str; 6] =
    ["minioadmin", "miniosecret", "changeme", "examplekey", "yoursecret", "yourpassword"];

/// Refuses a variable that is nearly a real one, unless `folder` has a store already. That must still start.
pub fn check_spelling(folder: &Path) -> Result<()> {
    let misses = near_misses();
    if !folder.join(CONFIG).exists() && !misses.is_empty() {
        bail!("{}", misses.join("\n"));
    }
    for miss in misses {
        complain(format_args!("Warning: {miss}."));
    }
    Ok(())
}

/// The value of a variable.
pub fn text(name: &str) -> Result<Option<String>> {
    match env::var(name) {
        Ok(value) => Ok(Some(value)),
        Err(VarError::NotPresent) => Ok(None),
        Err(VarError::NotUnicode(_)) => bail!("{name} is not valid UTF-8"),
    }
}

/// The value of `NAME`, or the content of the file that `NAME_FILE` names, without surrounding white space.
pub fn secret(name: &str) -> Result<Option<String>> {
    let file_variable = format!("{name}_FILE");
    match (text(name)?, text(&file_variable)?) {
        (None, None) => Ok(None),
        (Some(_), Some(_)) => bail!("both {name} and {file_variable} are set: remove one"),
        (Some(value), None) => one_line(&value, name).map(Some),
        // The message leaves the path out, because it may be the secret by mistake.
        (None, Some(path)) => {
            read_file(Path::new(&path), &format!("the file that {file_variable} names")).map(Some)
        }
    }
}

/// The secret in a file. `source` describes the file in errors.
pub(super) fn read_file(path: &Path, source: &str) -> Result<String> {
    let mut value = String::new();
    let read = File::open(path).and_then(|file| file.take(4096).read_to_string(&mut value));
    read.with_context(|| format!("cannot read {source}"))?;
    one_line(&value, source)
}

pub(super) fn one_line(value: &str, source: &str) -> Result<String> {
    let value = value.trim_start_matches('\u{feff}').trim();
    ensure!(!value.is_empty(), "{source} is empty");
    ensure!(
        value.len() <= MAX_LENGTH && value.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic()),
        "{source} must be one line of at most {MAX_LENGTH} printable ASCII characters"
    );
    Ok(value.to_owned())
}

/// Refuses a secret that is short, repetitive or well known.
pub fn check_strength(name: &str, secret: &str, min_length: usize) -> Result<()> {
    let letters = secret.to_lowercase().replace(|c: char| !c.is_ascii_alphabetic(), "");
    let words = ["password", "secret", "admin", "minio", "kodiak", "root", "key"];
    let problem = if secret.len() < min_length {
        format!("it has fewer than {min_length} characters")
    } else if secret.bytes().collect::<HashSet<_>>().len() < 6 {
        "it has fewer than 6 different characters".into()
    } else if PLACEHOLDERS.iter().any(|known| letters.contains(known))
        || secret.len() < 24 && words.iter().fold(letters, |rest, word| rest.replace(word, "")).is_empty()
    {
        "it is a well-known value, or easy to guess".into()
    } else {
        return Ok(());
    };
    bail!("{name} is too weak: {problem}. Generate one with `openssl rand -hex 20`")
}
