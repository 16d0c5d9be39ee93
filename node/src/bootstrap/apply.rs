//! Reads the file of buckets, users and policies, and applies it at a start.
//!
//! A store that is in use serves even if its file cannot be applied: every node reads the same file, so one mistake
//! would otherwise stop them all as they restart. A new store has nothing to serve, so it refuses a mistake.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use kodiak_auth::Principal;
use kodiak_proxy::s3::{ApplyError, ApplyReport, Declaration, S3Front, SecretSource};
use parking_lot::Mutex;

use super::{administrator, drift, formation, variables};
use crate::config::settings::Settings;
use crate::finding::{Code, Finding};
use crate::object_plane::users;
use crate::{audit, first_start};

/// Begins the log message that `kodiak up --detach` repeats.
pub const CANNOT_APPLY: &str = "cannot apply";
const MAX_FILE: usize = 2 << 20;
const MIN_SECRET: usize = 12;
/// How long a store that is in use stays unready because of temporary errors.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_secs(10);

/// Why this process has not applied its file.
static PROBLEMS: Mutex<Vec<Finding>> = Mutex::new(Vec::new());

pub(crate) fn findings() -> Vec<Finding> {
    PROBLEMS.lock().clone()
}

/// Reads a file and its secrets. The paths of secrets are relative to the file's directory.
pub fn load(path: &Path) -> Result<Declaration> {
    let mut bytes = Vec::new();
    let file = File::open(path)?;
    let modified = file.metadata()?.modified()?;
    file.take(MAX_FILE as u64 + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() <= MAX_FILE, "the file is larger than {} MiB", MAX_FILE >> 20);
    let folder = path.parent().unwrap_or(path);
    let mut declaration =
        Declaration::parse(&bytes, &|source| resolve(folder, &source).map_err(|error| format!("{error:#}")))?;
    declaration.set_modified(modified);
    Ok(declaration)
}

/// Messages give the line but not the name, which may be the secret by mistake.
fn resolve(folder: &Path, source: &SecretSource<'_>) -> Result<String> {
    let value = if source.is_file {
        variables::read_file(&folder.join(source.name), "the file that this line names")?
    } else {
        let value = variables::text(source.name)?.context("the variable that this line names is not set")?;
        variables::one_line(&value, "the variable that this line names")?
    };
    if source.is_secret {
        variables::check_strength("the secret", &value, MIN_SECRET)?;
    }
    Ok(value)
}

/// Applies a node's file, if it has one.
#[derive(Default)]
pub struct Applier(Option<Task>);

struct Task {
    path: PathBuf,
    front: Arc<S3Front>,
    owner: Principal,
    is_member: bool,
    /// Whether the node has never served. It may still be joining a store that is in use.
    is_new: bool,
    /// The last report, once an attempt has had more than a temporary error.
    earlier: Mutex<Option<Arc<ApplyReport>>>,
    /// When the store was first found to be in use.
    in_use_since: Mutex<Option<Instant>>,
}

impl Applier {
    pub(super) fn new(path: PathBuf, settings: &Settings, front: Arc<S3Front>) -> Result<Applier> {
        let user = &settings.users[administrator(settings)?];
        let owner = Principal {
            user: format!("{}:{}", user.account, user.name),
            account: users::account(&user.account),
            owner: true,
            reseller_admin: true,
            ..Principal::default()
        };
        let is_member = settings.cluster.folder.is_some();
        let is_new = match &settings.cluster.folder {
            Some(home) => home.with_file_name(formation::MARKER).exists(),
            None => settings.state_file(first_start::MARKER).exists(),
        };
        Ok(Applier(Some(Task {
            path,
            front,
            owner,
            is_member,
            is_new,
            earlier: Mutex::default(),
            in_use_since: Mutex::default(),
        })))
    }

    /// Makes one attempt, and returns why the node must not be ready yet.
    pub async fn obstacle(&self) -> Result<Option<String>> {
        let Some(task) = &self.0 else { return Ok(None) };
        let Err(error @ (ApplyError::Invalid(_) | ApplyError::Unavailable(_))) = task.attempt().await else {
            return Ok(None);
        };
        let is_invalid = matches!(error, ApplyError::Invalid(_));
        let why = task.describe(&error);
        let is_in_use = Box::pin(task.front.is_in_use(&task.owner.account)).await;
        match is_in_use.map(|is_in_use| is_in_use || !task.is_new) {
            Some(true) => {
                let waited = task.in_use_since.lock().get_or_insert_with(Instant::now).elapsed();
                Ok((!is_invalid && waited < READY_TIMEOUT).then_some(why))
            }
            // A member must stay up, because the others need it for a quorum.
            Some(false) if is_invalid && !task.is_member => bail!(why),
            _ => Ok(Some(why)),
        }
    }

    /// Reads the file again until it is applied. The node serves meanwhile.
    pub async fn finish(&self) {
        let Some(task) = &self.0 else { return };
        while !findings().is_empty() {
            tokio::time::sleep(RETRY).await;
            let _ = task.attempt().await;
        }
        drift::watch(task.path.clone(), task.front.clone(), task.owner.clone());
    }
}

impl Task {
    fn describe(&self, error: &ApplyError) -> String {
        format!("{CANNOT_APPLY} {}: {}", self.path.display(), error.to_string().trim_end_matches('.'))
    }

    /// Reports the outcome to the log, the metrics and `kodiak status`.
    async fn attempt(&self) -> Result<(), ApplyError> {
        let result = Box::pin(self.apply()).await;
        if !matches!(result, Err(ApplyError::Unavailable(_))) {
            self.earlier.lock().get_or_insert_default();
        }
        let problems = match &result {
            Ok(()) => Vec::new(),
            Err(error @ ApplyError::Outdated(_)) => Box::pin(self.outdated_findings(error)).await,
            Err(error) => vec![Code::APPLY_FAILING.finding(self.describe(error))],
        };
        metrics::gauge!("kodiak_apply_pending").set(u8::from(!problems.is_empty()));

        let mut reported = PROBLEMS.lock();
        for finding in problems.iter().filter(|finding| !reported.contains(finding)) {
            tracing::warn!("{}", finding.message);
        }
        *reported = problems;
        result
    }

    /// An operator who has gone back to an earlier file believes that the later keys are revoked.
    async fn outdated_findings(&self, error: &ApplyError) -> Vec<Finding> {
        let mut findings = vec![Code::APPLY_OUTDATED.finding(self.describe(error))];
        if self.rollback_may_revoke().await.unwrap_or(true) {
            let path = self.path.display();
            findings.push(Code::ACCESS_NOT_REVOKED.finding(format!(
                "the store may grant access that the skipped file does not. Run: kodiak apply {path} --rollback --dry-run"
            )));
        }
        findings
    }

    async fn rollback_may_revoke(&self) -> Result<bool> {
        let mut file = load(&self.path)?;
        file.dry_run = true;
        file.rollback = true;
        Ok(self.front.apply_file(self.owner.clone(), file, None).await?.may_revoke())
    }

    async fn apply(&self) -> Result<(), ApplyError> {
        let started = Instant::now();
        let file = load(&self.path).map_err(|error| ApplyError::Invalid(format!("{error:#}")))?;
        let earlier = self.earlier.lock().clone();
        let report = Arc::new(self.front.apply_file(self.owner.clone(), file, earlier.as_deref()).await?);
        *self.earlier.lock() = Some(report.clone());
        let is_repeat = earlier.is_some_and(|earlier| {
            earlier.failures == report.failures && earlier.changes().eq(report.changes())
        });
        if is_repeat && let Some(failure) = report.failures.first() {
            return Err(ApplyError::Refused(failure.clone()));
        }

        let changes = report.changes().len();
        if changes > 0 {
            let user = format!("uid:{}", rustix::process::getuid().as_raw());
            audit::record_command(&user, ("ApplyFile", self.path.display().to_string()), Ok(true)).await;
        }
        for change in report.changes() {
            tracing::info!(change, "applying the file");
        }
        for warning in &report.warnings {
            tracing::warn!("{warning}");
        }
        if let Some(failure) = report.failures.first() {
            return Err(ApplyError::Refused(failure.clone()));
        }
        tracing::info!(file = %self.path.display(), changes, elapsed = ?started.elapsed(), "applied the file");
        Ok(())
    }
}
