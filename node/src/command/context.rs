//! What a command can reach: a node's files, and the node itself if the command runs there.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, ensure};
use kodiak_proxy::s3::admin_api::{Iam, S3Error};
use kodiak_service::db::Database;

use super::{Needs, Runner};
use crate::config::settings::Settings;
use crate::control_plane::binding;
use crate::destination::folder_of;
use crate::local::NOT_RUNNING;
use crate::operator;
use crate::output::redirect;

pub struct Context {
    /// The node's configuration file.
    pub(super) config: PathBuf,
    pub(super) needs: Needs,
    /// The caller means this node, and not just any member.
    pub(super) is_on_chosen_node: bool,
    /// `None` in the caller's own process.
    pub(super) runner: Option<Arc<Runner>>,
}

impl Context {
    pub(super) fn folder(&self) -> &Path {
        folder_of(&self.config)
    }

    /// The settings as the files have them now. A command that needs the node gets those that it runs with.
    pub(super) fn settings(&self) -> Result<Settings> {
        match &self.runner {
            Some(runner) if self.needs == Needs::Node => Ok(runner.settings.clone()),
            _ => Settings::load(&self.config),
        }
    }

    pub(super) fn runner(&self) -> Result<&Arc<Runner>> {
        self.runner.as_ref().context(NOT_RUNNING)
    }

    /// Runs `work` on the node's runtime, or on one of its own.
    pub(super) fn block_on<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        match &self.runner {
            Some(runner) => runner.runtime.block_on(work),
            None => operator::runtime()?.block_on(work),
        }
    }

    /// The running control plane's database. Only a command in its own process opens one.
    pub(super) async fn database(&self, settings: &Settings) -> Result<Database> {
        match &self.runner {
            Some(runner) => Ok(runner.control_plane()?.database),
            None => binding::open_for_command(settings).await,
        }
    }

    /// Runs `work` with the store's users and keys.
    pub(super) fn with_iam<T>(&self, work: impl AsyncFnOnce(&Iam) -> Result<T, S3Error>) -> Result<T> {
        let front = self.runner()?.front()?;
        self.block_on(async { work(front.iam()).await.map_err(explain) })
    }
}

/// An error of the store, for an operator.
pub(super) fn explain(error: S3Error) -> anyhow::Error {
    let advice = if error.status.is_server_error() { " See `kodiak status`." } else { "" };
    anyhow!("{}{advice}", error.message())
}

/// This node's name, for a command that names no node. A caller on another computer does not choose which member responds.
pub(super) fn own_node<'s>(settings: &'s Settings, option: &str) -> Result<&'s str> {
    ensure!(
        settings.cluster.folder.is_none() || !redirect::is_remote(),
        "name the node with {option}. `kodiak cluster status` lists the nodes"
    );
    Ok(&settings.cluster.node)
}

/// The storage account that `--account` names, or else the root user's.
pub(super) fn account(settings: &Settings, named: Option<&str>) -> Result<String> {
    let Some(named) = named else {
        let root =
            settings.users.first().context("the configuration has no [[user]] entry: pass --account")?;
        return Ok(format!("AUTH_{}", root.account));
    };
    let is_valid = named.strip_prefix("AUTH_").is_some_and(|id| !id.is_empty() && !id.contains(['/', ':']));
    ensure!(is_valid, "{named:?} is not a storage account, such as AUTH_test. `kodiak usage` lists them");
    Ok(named.to_owned())
}
