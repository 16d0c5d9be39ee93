//! Finds variables that are nearly Kodiak's, and so would be ignored without a word.

use super::entries::Entries;
use super::environment::{PREFIX, expected_type, is_service_link};

const OWN: &str = "KODIAK_";
/// The variables that are not settings, without the prefix.
const KNOWN: [&str; 20] = [
    "ACCESS_KEY",
    "ACCESS_KEY_FILE",
    "ADMIN_PASSWORD",
    "APPLY",
    "BUCKETS",
    "CLIENT_PROFILE",
    "CLUSTER_SECRET",
    "CLUSTER_SECRET_FILE",
    "CONFIG",
    "CONFIG_DIRS",
    "CONTAINER",
    "DATA",
    "DATABASE",
    "LOG",
    "NAME",
    "PASSPHRASE",
    "SECRET_KEY",
    "SECRET_KEY_FILE",
    "SERVICES",
    "TOKEN",
];
/// Each further word doubles the keys that a name could mean.
const MAX_WORDS: usize = 8;

/// One message for each such variable of this process. It has no value, which may be a secret.
pub fn near_misses() -> Vec<String> {
    let mut messages = Vec::new();
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy();
        if let Some(meant) = meant_by(&name, &value.to_string_lossy()) {
            messages.push(format!("the variable {name} has no effect. Rename it to {meant}, or remove it"));
        }
    }
    messages.sort();
    messages
}

fn meant_by(name: &str, value: &str) -> Option<String> {
    let rest = name.strip_prefix(OWN).filter(|_| !name.starts_with(PREFIX))?;
    if KNOWN.contains(&rest) || is_service_link(name, value) {
        return None;
    }
    if let Some(known) = KNOWN.iter().find(|known| strsim::osa_distance(known, rest) == 1) {
        return Some(format!("{OWN}{known}"));
    }
    let path = match setting_named(rest) {
        Some(key) => key.join("__").to_uppercase(),
        None if rest.contains("__") => rest.to_owned(),
        None => return None,
    };
    Some(format!("{PREFIX}{path}"))
}

/// The key that has these words, wherever its dots are. A section alone does not count: `KODIAK_IMAGE` is common in scripts.
fn setting_named(name: &str) -> Option<Vec<String>> {
    let words: Vec<String> = name.split('_').filter(|word| !word.is_empty()).map(str::to_lowercase).collect();
    let (first, others) = words.split_first().filter(|_| words.len() <= MAX_WORDS)?;
    let mut keys = vec![vec![first.clone()]];
    for word in others {
        let mut joined = keys.clone();
        joined.iter_mut().filter_map(|key| key.last_mut()).for_each(|last| *last = format!("{last}_{word}"));
        keys.iter_mut().for_each(|key| key.push(word.clone()));
        keys.extend(joined);
    }
    keys.into_iter().find(|key| key.len() > 1 && !expected_type(key, &Entries::default()).is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_near_miss_names_the_real_variable() {
        for (name, meant) in [
            ("KODIAK_PROXY__ENCRYPTION__ALWAYS", "KODIAK__PROXY__ENCRYPTION__ALWAYS"),
            ("KODIAK_PROXY_ENCRYPTION_ALWAYS", "KODIAK__PROXY__ENCRYPTION__ALWAYS"),
            ("KODIAK_STORAGE_INDEX_CACHE", "KODIAK__STORAGE__INDEX_CACHE"),
            ("KODIAK_DATABASE_URL", "KODIAK__DATABASE__URL"),
            ("KODIAK_BUCKET", "KODIAK_BUCKETS"),
            ("KODIAK_SECRETKEY", "KODIAK_SECRET_KEY"),
            ("KODIAK_ACESS_KEY", "KODIAK_ACCESS_KEY"),
        ] {
            assert_eq!(meant_by(name, "1").as_deref(), Some(meant), "{name}");
        }
    }

    #[test]
    fn other_variables_are_left_alone() {
        for (name, value) in [
            ("KODIAK_PORT", "tcp://10.0.0.1:9000"),
            ("KODIAK_SERVICE_HOST", "10.0.0.1"),
            ("KODIAK_SERVICE_PORT_S3", "9000"),
            ("KODIAK_PORT_9000_TCP_ADDR", "10.0.0.1"),
            ("KODIAK_DASHBOARD_PORT", "tcp://10.0.0.1:9001"),
            ("KODIAK_A__B_SERVICE_HOST", "10.0.0.1"),
            ("KODIAK_IMAGE", "kodiak:latest"),
            ("KODIAK_IMAGE_TAG", "latest"),
            ("KODIAK_CLUSTER_SECRET", "1"),
            ("KODIAK__PROXY__S3__REGION", "1"),
        ] {
            assert_eq!(meant_by(name, value), None, "{name}");
        }
    }
}
