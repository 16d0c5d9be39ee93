//! `kodiak setup`: makes this machine a cloud, or a member of one.
//!
//! A run asks its [`questions`], does the [`checks`], shows the [`plan`] and then [`apply`]s it. Root only prepares
//! [`disks`] and starts [`services`]. All work in the data directory is done by child processes of the service's
//! [`account`], which run the ordinary commands or one of the [`steps`].

mod account;
mod apply;
mod checks;
mod configure;
mod disks;
mod line;
mod member;
mod network;
mod options;
mod plan;
mod questions;
mod report;
mod services;
mod steps;

use std::path::Path;

use anyhow::{Result, bail, ensure};
use kodiak_node::config::settings::Settings;
use kodiak_node::config::{data, host_folder};
use kodiak_node::output::say;

use account::Account;
use line::Line;
pub use options::Setup;
use plan::{Plan, Task};

/// Runs the command.
pub fn run(options: Setup) -> Result<()> {
    let folder = data::resolve(options.data.as_deref().unwrap_or(Path::new(data::SYSTEM)));
    if options.step {
        return steps::serve(&folder);
    }

    let line = options.line()?;
    ensure!(rustix::process::geteuid().is_root(), "this command needs root: run it with sudo");
    // The service's user must be able to pass through the directories that root creates.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    ensure!(
        !host_folder::is_host(&folder),
        "{} belongs to a hypervisor host, which cannot become a member. Choose another directory with --data",
        folder.display()
    );
    let account = Account::choose(&options, folder)?;
    let config = account.folder.join(data::CONFIG);
    let settings = config.exists().then(|| Settings::load(&config)).transpose()?;
    let unfinished = steps::unfinished_plan(&account.folder)?;

    match settings {
        Some(settings) if settings.cluster.folder.is_some() => {
            member::run(&options, &account, &settings, line.as_ref(), unfinished)
        }
        Some(_) if line.is_some() => bail!(
            "{} has a standalone node, which cannot join another cloud. To make it the first machine, run this \
             command without the line. Otherwise choose another directory with --data",
            account.folder.display()
        ),
        None if line.is_none() && unfinished.is_some_and(|plan| plan.task == Task::Join) => bail!(
            "this machine has begun to join a cloud: run the command again with its line. To create a new cloud \
             instead, first empty {}",
            account.folder.display()
        ),
        standalone => begin(&options, &account, standalone.as_ref(), line.as_ref()),
    }
}

/// Sets up a machine that is not a member yet.
fn begin(
    options: &Setup,
    account: &Account,
    standalone: Option<&Settings>,
    line: Option<&Line>,
) -> Result<()> {
    let mut plan: Plan = questions::ask(options, standalone, line)?;
    let disks = disks::inspect_all(&plan.disks, account)?;

    say!("Checking this machine...");
    checks::run(&mut plan, account, standalone, line)?;

    say!("\n{}", plan.describe(&disks, account));
    questions::confirm(options)?;

    let folders = disks.iter().map(|disk| disk.prepare(account)).collect::<Result<Vec<_>>>()?;
    apply::create_member(&plan, account, &folders, options.database.as_ref(), line)?;
    apply::finish(&plan, account, options)
}
