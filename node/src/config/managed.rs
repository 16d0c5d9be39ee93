//! The value `managed` of `database.url`, with which Kodiak runs PostgreSQL itself.
//!
//! Loaded settings have `managed:FOLDER` instead, so that every user of the URL finds the node's list of members.

use std::path::Path;

use anyhow::{Result, ensure};
use kodiak_auth::Secret;
use kodiak_postgres::{Folder, Ports};

use super::settings::Settings;

pub const URL: &str = "managed";
const FOLDER: &str = "database";

/// The form of a URL that a node with this data directory uses.
pub fn resolve(url: Secret, data: &Path) -> Result<Secret> {
    if url.expose() != URL {
        return Ok(url);
    }
    Ok(Secret::new(format!("{URL}:{}", std::path::absolute(data.join(FOLDER))?.display())))
}

/// The form of a URL that is the same on every node.
pub fn portable(url: &Secret) -> Secret {
    if folder_in(url).is_some() { Secret::new(URL) } else { url.clone() }
}

/// `None` unless the URL is that of a managed database, and has been resolved.
pub fn folder_in(url: &Secret) -> Option<Folder> {
    let path = url.expose().strip_prefix(URL)?.strip_prefix(':')?;
    Some(Folder::new(Path::new(path)))
}

/// `None` unless the node uses a managed database.
pub fn folder(settings: &Settings) -> Option<Folder> {
    folder_in(settings.database.url.as_ref()?)
}

/// Where the folder is, whatever the settings say now.
pub fn default_folder(data: &Path) -> Result<Folder> {
    Ok(Folder::new(&std::path::absolute(data.join(FOLDER))?))
}

pub fn is_used(settings: &Settings) -> bool {
    settings.database.url.as_ref().is_some_and(|url| portable(url).expose() == URL)
}

pub fn check(settings: &Settings) -> Result<()> {
    if is_used(settings) { check_node(settings) } else { Ok(()) }
}

/// Checks that the node could use a managed database.
pub fn check_node(settings: &Settings) -> Result<()> {
    let Some(listen) = settings.cluster.listen else {
        anyhow::bail!(
            "the managed database requires a cluster: run `kodiak setup` or `kodiak cluster convert`"
        );
    };
    ensure!(settings.identity.is_some(), "the managed database requires [identity], whose key protects it");
    Ok(Ports::check(listen)?)
}
