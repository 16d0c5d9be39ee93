//! Remembers the commands that have failed unseen, and those that a restart has interrupted.
//!
//! A command that changes the cloud is saved before it starts, and dropped when it ends. One that is still in the file at
//! the next start was interrupted. An error of the file becomes a finding but blocks no command, because an operator needs
//! commands most when a disk is full.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::Result;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Map;

use crate::command::maintenance::{BeforeReboot, Restart, Shutdown};
use crate::command::{Command, Effect, Prepared, Request};
use crate::config::data;
use crate::finding::{Code, Finding};

/// It exists only while it has a record.
pub(super) const FILE: &str = "commands.json";
/// How long `kodiak status` reports a failure.
const LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// These lead to a stop of their node, so they are never saved.
const STOP_THEIR_NODE: [&str; 3] = [Restart::NAME, Shutdown::NAME, BeforeReboot::NAME];
/// The command of a record that stands for those of an unreadable file.
const UNKNOWN: &str = "unknown";

/// A command that is running or has failed. It holds no secret.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Record {
    id: u64,
    /// Recognizes a repetition. Arguments that may be secret are masked.
    request: Request,
    description: String,
    is_masked: bool,
    moves_data: bool,
    /// `None` while the command runs.
    failure: Option<Failure>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Failure {
    /// Completes a sentence that begins with the command, or with the file.
    what: String,
    at: SystemTime,
}

impl Failure {
    fn now(what: String) -> Failure {
        Failure { what, at: SystemTime::now() }
    }

    fn has_expired(&self) -> bool {
        self.at.elapsed().is_ok_and(|age| age >= LIFETIME)
    }
}

impl Record {
    pub fn new(id: u64, command: &Prepared) -> Record {
        let mut request = command.request.clone();
        if let Some(arguments) = &command.masked_arguments {
            request.parameters = Map::from_iter([("masked".to_owned(), arguments.as_str().into())]);
        }
        Record {
            id,
            request,
            description: command.describe(),
            is_masked: command.masked_arguments.is_some(),
            moves_data: command.effect == Effect::MovesData,
            failure: None,
        }
    }

    /// Replaces the records of an unreadable file, so that their loss is kept and dismissed like any failure.
    fn unknown(error: &anyhow::Error) -> Record {
        Record {
            id: 1,
            request: Request { name: UNKNOWN.to_owned(), parameters: Map::new() },
            description: String::new(),
            is_masked: false,
            moves_data: false,
            failure: Some(Failure::now(format!("could not be read ({error:#})"))),
        }
    }

    fn has_expired(&self) -> bool {
        self.failure.as_ref().is_some_and(Failure::has_expired)
    }
}

fn read(file: &Path) -> Result<Vec<Record>> {
    match fs::read(file) {
        Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error.into()),
    }
}

pub(super) struct Failures {
    file: PathBuf,
    records: Mutex<Vec<Record>>,
    /// Orders the writes, so that `kodiak status` need not wait for the disk.
    saving: Mutex<()>,
    /// Set while the last write has failed.
    unsaved: Mutex<Option<Failure>>,
}

impl Failures {
    pub fn load(file: PathBuf) -> Failures {
        let mut records = read(&file).unwrap_or_else(|error| {
            tracing::warn!(file = %file.display(), "failed to read the list of commands: {error:#}");
            vec![Record::unknown(&error)]
        });

        let now = SystemTime::now();
        for record in &mut records {
            let what = "was interrupted by a restart of the node, and may be incomplete".to_owned();
            let failure = record.failure.get_or_insert(Failure { what, at: now });
            // The clock may have been set back.
            failure.at = failure.at.min(now);
        }

        let failures = Failures {
            file,
            records: Mutex::new(records),
            saving: Mutex::default(),
            unsaved: Mutex::default(),
        };
        failures.update(|_| {});
        failures
    }

    /// New commands need higher IDs, or `kodiak admin cancel` would be ambiguous.
    pub fn last_id(&self) -> u64 {
        self.records.lock().iter().map(|record| record.id).max().unwrap_or(0)
    }

    /// Records a command as running, and clears the failures that it repeats.
    pub fn begin(&self, record: &Record) {
        self.update(|records| {
            records.retain(|it| it.failure.is_none() || !record.request.repeats(&it.request));
            records.push(record.clone());
        });
    }

    /// Drops a command that has succeeded, and the failed moves that it has taken back or replaced.
    pub fn succeed(&self, record: &Record) {
        let is_replaced = |it: &Record| {
            it.failure.is_some()
                && it.moves_data
                && record.moves_data
                && record.request.contradicts(&it.request)
        };
        self.update(|records| records.retain(|it| it.id != record.id && !is_replaced(it)));
    }

    pub fn fail(&self, record: &Record, problem: &str) {
        // An error can quote a secret argument.
        let problem = if record.is_masked { "see the node's log" } else { problem };
        let failure = Failure::now(format!("has failed ({problem})"));
        self.update(|records| {
            records.retain(|it| it.id != record.id);
            records.push(Record { failure: Some(failure), ..record.clone() });
        });
    }

    /// Returns whether there was a record with this ID.
    pub fn forget(&self, id: u64) -> bool {
        self.update(|records| records.extract_if(.., |it| it.id == id).count() > 0)
    }

    /// `node_option` follows the ID in `kodiak admin cancel`.
    pub fn findings(&self, node_option: &str) -> Vec<Finding> {
        let file = self.file.display();
        let finding = |record: &Record| {
            let Record { id, description, failure, .. } = record;
            let what = &failure.as_ref()?.what;
            let problem = if record.request.name == UNKNOWN {
                format!(
                    "{file} {what}, so an interrupted command may be unreported. Check your last changes, and"
                )
            } else {
                format!("`kodiak {description}` {what}. Run it again, or")
            };
            let message = format!("{problem} dismiss this with `kodiak admin cancel {id}{node_option}`");
            Some(Code::COMMAND_FAILED.finding(message))
        };

        let mut findings: Vec<Finding> =
            self.records.lock().iter().filter(|record| !record.has_expired()).filter_map(finding).collect();
        findings.extend(self.save_problem().map(|problem| Code::NODE_PROBLEM.finding(problem)));
        findings
    }

    /// Describes the last write, if it has failed.
    pub fn save_problem(&self) -> Option<String> {
        let failure = self.unsaved.lock().clone().filter(|failure| !failure.has_expired())?;
        Some(format!(
            "{} {}. After a restart, `kodiak status` can miss an interrupted or failed command. Check the disk's \
             free space and the directory's permissions",
            self.file.display(),
            failure.what
        ))
    }

    /// Blocks until the change is on disk.
    fn update<T>(&self, change: impl FnOnce(&mut Vec<Record>) -> T) -> T {
        let _saving = self.saving.lock();
        let mut records = self.records.lock();
        let result = change(&mut records);
        records.retain(|record| !record.has_expired());
        let mut lasting = records.clone();
        drop(records);

        lasting.retain(|record| !STOP_THEIR_NODE.contains(&record.request.name.as_str()));
        let failure = self.save(&lasting).err().map(|error| {
            tracing::warn!(file = %self.file.display(), "failed to save the list of commands: {error:#}");
            Failure::now(format!("could not be written ({})", error.root_cause()))
        });
        *self.unsaved.lock() = failure;
        result
    }

    fn save(&self, records: &[Record]) -> Result<()> {
        if !records.is_empty() {
            return data::write_secret(&self.file, &serde_json::to_vec(records)?);
        }
        match fs::remove_file(&self.file) {
            // A power loss would otherwise bring back a command that has ended.
            Ok(()) => Ok(File::open(self.file.with_file_name("."))?.sync_all()?),
            Err(_) if !self.file.exists() => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn record(id: u64, name: &str, parameters: Value) -> Record {
        let request = Request { name: name.into(), parameters: serde_json::from_value(parameters).unwrap() };
        Record::new(id, &Prepared::new(request).unwrap())
    }

    #[test]
    fn a_restart_keeps_a_failure_but_not_its_secrets() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join(FILE);
        let set = json!({ "pairs": ["proxy.webhook.events.token", "hunter2"] });
        let set = record(7, "config set", set);
        let failures = Failures::load(file.clone());
        failures.begin(&set);
        failures.fail(&set, "hunter2 is invalid");
        assert!(!fs::read_to_string(&file).unwrap().contains("hunter2"));

        let failures = Failures::load(file.clone());
        assert_eq!(failures.findings("").len(), 1);
        assert_eq!(failures.last_id(), 7);

        let repetition = Record { id: 8, ..set };
        failures.begin(&repetition);
        failures.succeed(&repetition);
        assert!(!file.exists());
    }

    #[test]
    fn a_restart_interrupts_only_commands_that_did_not_ask_for_it() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join(FILE);
        let failures = Failures::load(file.clone());
        failures.begin(&record(1, "device remove", json!({ "name": "d2" })));
        for (id, name) in (2..).zip(STOP_THEIR_NODE) {
            failures.begin(&record(id, name, json!({})));
        }
        assert!(failures.findings("").is_empty());

        let failures = Failures::load(file);
        assert_eq!(failures.findings("").len(), 1);

        failures.succeed(&record(2, "cluster undo", json!({})));
        assert!(failures.findings("").is_empty());
    }

    #[test]
    fn a_damaged_file_is_reported_until_it_is_dismissed() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join(FILE);
        fs::write(&file, "[{").unwrap();
        assert_eq!(Failures::load(file.clone()).findings("").len(), 1);

        let failures = Failures::load(file.clone());
        let undo = record(failures.last_id() + 1, "cluster undo", json!({}));
        failures.begin(&undo);
        failures.succeed(&undo);
        let findings = failures.findings("");
        assert_eq!(findings.len(), 1);
        assert!(findings[0].message.contains("commands.json could not be read"));
        assert!(findings[0].message.contains("`kodiak admin cancel 1`"));

        assert!(failures.forget(1));
        assert!(failures.findings("").is_empty());
        assert!(!file.exists());
    }

    #[test]
    fn an_unwritable_file_is_reported_until_a_write_succeeds() {
        let folder = tempfile::tempdir().unwrap();
        let missing = folder.path().join("missing");
        let failures = Failures::load(missing.join(FILE));
        assert!(failures.findings("").is_empty());

        let undo = record(1, "cluster undo", json!({}));
        failures.begin(&undo);
        assert!(failures.findings("")[0].message.contains("commands.json could not be written"));
        failures.fail(&undo, "no space");
        assert_eq!(failures.findings("").len(), 2);

        fs::create_dir(&missing).unwrap();
        failures.begin(&Record { id: 2, ..undo });
        assert!(failures.findings("").is_empty());
    }
}
