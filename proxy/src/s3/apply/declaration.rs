//! The file together with the secrets that it names.

use std::collections::BTreeMap;
use std::time::SystemTime;

use kodiak_auth::Secret;
use serde::{Deserialize, Serialize};

use super::node::{Node, mistake};
use super::{ApplyError, Result, yaml};
use crate::http::decode_text;

const FIELDS: [&str; 8] = ["revision", "buckets", "policies", "groups", "users", "roles", "providers", "end"];

/// A file of buckets, users and policies, with its secrets. As JSON, it is the body of a request to apply it.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Declaration {
    pub(in crate::s3) root: Node,
    /// By the JSON of the map that names their source.
    values: BTreeMap<String, String>,
    /// Only reports the differences.
    pub dry_run: bool,
    /// Accepts an outdated file, and restores its revoked keys.
    pub rollback: bool,
    /// The node has read the file again, so its environment may be older than the file.
    #[serde(skip)]
    pub(in crate::s3) is_retry: bool,
    /// Left out unless it is set, because earlier releases refuse the field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(in crate::s3) prune: bool,
    #[serde(skip)]
    pub(super) modified: Option<SystemTime>,
}

/// Where the file takes one half of a key pair from.
#[non_exhaustive]
pub struct SecretSource<'a> {
    /// A path, or the name of an environment variable.
    pub name: &'a str,
    /// Whether `name` is a path.
    pub is_file: bool,
    /// False for an access key.
    pub is_secret: bool,
}

type Resolver<'a> = &'a dyn Fn(SecretSource<'_>) -> std::result::Result<String, String>;

impl Declaration {
    /// Parses YAML or JSON, and calls `resolve` for each variable and file that it names.
    ///
    /// # Errors
    /// [`ApplyError::Invalid`] for invalid syntax, a file that is cut short, or an error of `resolve`.
    pub fn parse(bytes: &[u8], resolve: Resolver<'_>) -> std::result::Result<Declaration, ApplyError> {
        let root = parse_whole(bytes).map_err(ApplyError::of)?;
        let values = resolve_keys(&root, resolve).map_err(ApplyError::of)?;
        Ok(Declaration {
            root,
            values,
            dry_run: false,
            rollback: false,
            is_retry: false,
            prune: false,
            modified: None,
        })
    }

    /// Removes the users, keys and grants that the file does not declare, and makes it the owner of those that it does.
    pub fn set_prune(&mut self, prune: bool) {
        self.prune = prune;
    }

    /// Sets when the file was last written. A start can then tell a file that was edited back from one that is unchanged.
    pub fn set_modified(&mut self, time: SystemTime) {
        self.modified = Some(time);
    }

    pub(super) fn revision(&self) -> Result<u64> {
        self.root.allow_only(&FIELDS)?;
        self.root.get("revision").map_or(Ok(0), Node::number)
    }

    /// Ignores comments, layout, the order of names, and secrets.
    pub(super) fn digest(&self) -> String {
        let mut content = self.root.to_json();
        if let Some(fields) = content.as_object_mut() {
            fields.remove("end");
        }
        content.sort_all_objects();
        hex::encode(&blake3::hash(content.to_string().as_bytes()).as_bytes()[..8])
    }

    /// The value of the variable or file that `source` names.
    pub(in crate::s3) fn resolved(&self, source: &Node) -> Result<Secret> {
        let value = self.values.get(&source.to_json().to_string());
        value.cloned().map(Secret::new).ok_or_else(|| source.error("The request lacks this value."))
    }
}

/// YAML that is cut short is usually still valid, and would remove users or a policy's conditions.
fn parse_whole(bytes: &[u8]) -> Result<Node> {
    let text = decode_text(bytes).ok_or_else(|| {
        let valid = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
        mistake(valid.matches('\n').count() + 1, "The file is not UTF-8. Save it in that encoding.")
    })?;
    let root = yaml::parse(&text, 1)?;
    root.allow_only(&FIELDS)?;

    let is_json = text.trim_start().starts_with('{');
    let has_end =
        root.entries()?.last().is_some_and(|(name, value)| name == "end" && value.flag() == Ok(true));
    if !is_json && !has_end {
        let message = "The file may be cut short. If it is complete, make `end: true` its last line.";
        return Err(mistake(text.lines().count(), message));
    }
    Ok(root)
}

fn resolve_keys(root: &Node, resolve: Resolver<'_>) -> Result<BTreeMap<String, String>> {
    let mut values = BTreeMap::new();
    for (_, user) in root.map("users")? {
        for key in user.list("keys")? {
            for field in ["access_key", "secret_key"] {
                let is_secret = field == "secret_key";
                let Some(node) = key.get(field).filter(|node| is_secret || node.text().is_err()) else {
                    continue;
                };
                let source = match node.entries() {
                    Ok([(kind, name)]) if kind == "env" || kind == "file" => {
                        SecretSource { name: name.text()?, is_file: kind == "file", is_secret }
                    }
                    _ => return Err(node.error(format!("Write {field} as {{env: NAME}} or {{file: PATH}}."))),
                };
                values.insert(node.to_json().to_string(), resolve(source).map_err(|why| node.error(why))?);
            }
        }
    }
    Ok(values)
}
