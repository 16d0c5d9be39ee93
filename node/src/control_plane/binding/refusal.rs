//! Tells the operator why a database was refused, and what to do.

use std::fmt;
use std::path::PathBuf;

use kodiak_service::clock::Timestamp;

use crate::config::settings::Settings;
use crate::control_plane::migration;
use crate::placement::CURE;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Refusal {
    /// The database has no ID, but the cloud has had a database.
    Empty,
    /// The ID differs from the recorded one.
    Other { found: String, expected: String },
    /// The master key does not decrypt the database's secrets.
    Key,
    /// The store has none of the database's chunks.
    Chunks,
}

/// The database is this cloud's, but the master key in this file is not.
#[derive(Debug)]
pub(crate) struct WrongKey(pub PathBuf);

impl fmt::Display for WrongKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} does not decrypt this cloud's database. Check identity.master_key. {CURE}",
            self.0.display()
        )
    }
}

impl std::error::Error for WrongKey {}

/// The database is this cloud's, but the cloud has used a later state of it.
#[derive(Debug)]
pub(crate) struct OlderCopy(String);

impl OlderCopy {
    /// `expected` is the recorded generation.
    pub(super) fn new(settings: &Settings, expected: i64) -> OlderCopy {
        let cure = if settings.database.url.is_some() {
            "Correct database.url, or restore the newest state with PostgreSQL's tools"
        } else if migration::retired_file(settings).exists() {
            "Set database.url again, or put the newest file back"
        } else if settings.cluster.folder.is_some() {
            "Stop Kodiak and put the newest file back"
        } else {
            "Stop Kodiak and put the newest file back. If it is lost, `kodiak identity restore` returns to the last backup"
        };
        OlderCopy(format!(
            "{} is an older copy: it lacks changes that this cloud made up to {}. Nothing was deleted. {cure}. To use \
             this copy and give those changes up, stop Kodiak and run `kodiak database adopt`",
            name(settings),
            Timestamp(expected)
        ))
    }
}

impl fmt::Display for OlderCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for OlderCopy {}

impl Refusal {
    /// At most five lines, since `kodiak up -d` shows only that much of the log.
    pub fn explain(&self, settings: &Settings) -> String {
        let name = name(settings);
        let is_sqlite = settings.database.url.is_none();
        let problem = match self {
            Refusal::Empty if is_sqlite => {
                "is missing or empty, but this cloud has had a database".to_owned()
            }
            Refusal::Empty => "is empty, but this cloud has had a database".to_owned(),
            Refusal::Other { found, expected } => {
                format!("belongs to another cloud: its ID is {found}, and this cloud's is {expected}")
            }
            Refusal::Chunks => "belongs to another cloud: the object store has none of its chunks".to_owned(),
            Refusal::Key => {
                return format!(
                    "{name} belongs to another cloud, or identity.key is the wrong key: the key does not decrypt \
                     it. Correct database.url or database.file, or put the matching identity.key in place"
                );
            }
        };
        let mut text = format!("{name} {problem}. Nothing was deleted. Do one of these:");
        for way in ways_out(settings) {
            text += &format!("\n  - {way}");
        }
        text
    }
}

fn name(settings: &Settings) -> String {
    match settings.database.url {
        Some(_) => "the database in database.url".to_owned(),
        None => format!("the database {}", settings.database.file.display()),
    }
}

fn ways_out(settings: &Settings) -> Vec<String> {
    let (file, retired) = (&settings.database.file, migration::retired_file(settings));
    let mut ways = Vec::new();
    if settings.database.url.is_some() {
        ways.push("Correct database.url, or restore the database with PostgreSQL's tools.".to_owned());
        if file.exists() {
            let file = file.display();
            ways.push(format!(
                "Remove database.url to use {file}, or copy that file with `kodiak database migrate`."
            ));
        }
    } else if retired.exists() {
        ways.push(format!("Set database.url again: {} was migrated to PostgreSQL.", retired.display()));
    } else {
        ways.push("Put the file back, or correct database.file or database.url.".to_owned());
        if settings.cluster.folder.is_none() {
            ways.push("Restore the latest backup with `kodiak identity restore`.".to_owned());
        }
    }
    ways.push(
        "Start over with `kodiak database adopt`. The previous users, images, volumes and backups become inaccessible."
            .to_owned(),
    );
    ways
}
