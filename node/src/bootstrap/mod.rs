//! What the environment asks of every `kodiak up`: the administrator's keys, buckets, and a file to apply.

pub mod apply;
pub(crate) mod drift;
pub mod formation;
mod keys;
pub mod variables;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use kodiak_proxy::s3::S3Front;
use kodiak_proxy::store::{Store, StoreError};

use crate::config::settings::Settings;
use crate::output::complain;
use crate::process::is_in_image;
pub use apply::Applier;
use keys::Keys;

const APPLY: &str = "KODIAK_APPLY";
const BUCKETS: &str = "KODIAK_BUCKETS";

/// The checked variables.
#[derive(Default)]
pub struct Bootstrap {
    pub keys: Option<Keys>,
    buckets: Vec<String>,
    /// The file of buckets, users and policies.
    pub file: Option<PathBuf>,
}

impl Bootstrap {
    pub fn from_environment() -> Result<Bootstrap> {
        crate::config::layers::ignore_saved_environment();
        let list = variables::text(BUCKETS)?.unwrap_or_default();
        let names = list.split([',', '\n']).map(str::trim).filter(|name| !name.is_empty());
        let buckets: Vec<String> = names.map(str::to_owned).collect();
        for name in &buckets {
            ensure!(
                Store::is_valid_bucket_name(name),
                "invalid bucket name {name:?} in {BUCKETS}: use 3 to 63 lower-case letters, digits, dots and hyphens, \
                 and separate names with commas"
            );
        }
        let file = std::env::var_os(APPLY).filter(|path| !path.is_empty()).map(PathBuf::from);
        Ok(Bootstrap { keys: Keys::from_environment()?, buckets, file })
    }

    /// `front` is `None` on a node without the proxy role.
    pub fn applier(&self, settings: &Settings, front: Option<Arc<S3Front>>) -> Result<Applier> {
        let Some(file) = &self.file else { return Ok(Applier::default()) };
        let Some(front) = front else {
            tracing::warn!("{APPLY} has no effect on a node without the proxy role");
            return Ok(Applier::default());
        };
        Applier::new(file.clone(), settings, front)
    }

    /// For a command that does not apply the variables.
    pub fn warn_if_set(why: &str) {
        let names = ["KODIAK_SECRET_KEY", "KODIAK_SECRET_KEY_FILE", BUCKETS, APPLY];
        for name in names.into_iter().filter(|name| std::env::var_os(name).is_some()) {
            complain(format_args!("Warning: {name} has no effect {why}."));
        }
    }

    /// Whether the output may end up in a log, and so must hold no secret.
    pub fn hides_secrets(&self) -> bool {
        self.keys.is_some() || is_in_image()
    }

    /// For a node that is running already.
    pub fn check_applied(&self, folder: &Path) -> Result<()> {
        const RESTART: &str = "Stop it first with `kodiak down --keep-guests`";
        if let Some(keys) = &self.keys {
            ensure!(keys.are_saved(folder)?, "Kodiak is already running with other keys. {RESTART}");
        }
        if let Some(file) = self.file.as_deref().map(Path::display) {
            complain(format_args!(
                "Warning: {file} was not applied, because Kodiak is already running. Use `kodiak apply {file}`."
            ));
        }
        if !self.buckets.is_empty() {
            complain(format_args!(
                "Warning: {BUCKETS} has no effect, because Kodiak is already running. {RESTART}."
            ));
        }
        Ok(())
    }

    /// Creates the missing buckets. Returns the reason if that has to be tried again.
    pub async fn create_buckets(&self, settings: &Settings, store: &Arc<Store>) -> Result<Option<String>> {
        for name in &self.buckets {
            let user = &settings.users[administrator(settings)?];
            let account = crate::object_plane::users::account(&user.account);
            match store.ensure_bucket(&account, &format!("{}:{}", user.account, user.name), name).await {
                Ok(()) => {}
                Err(error @ (StoreError::Refused(_) | StoreError::AccountDeleted)) => {
                    return Err(error).with_context(|| format!("cannot create bucket {name} of {BUCKETS}"));
                }
                Err(error) => return Ok(Some(format!("cannot create bucket {name}: {error}"))),
            }
        }
        Ok(None)
    }
}

/// The position of the generated user. Members of a cluster may list their users in different orders.
fn administrator(settings: &Settings) -> Result<usize> {
    let generated = crate::config::data::administrator();
    let found = settings
        .users
        .iter()
        .position(|user| user.account == generated.account && user.name == generated.name);
    found.context("keys and buckets from the environment belong to the user kodiak:admin. Add that [[user]] to kodiak.toml")
}
