//! `kodiak checkpoint restore`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use kodiak_auth::Secret;
use kodiak_node::checkpoint::configure::Origin;
use kodiak_node::checkpoint::remote::{Head, Remote, Replica, Series};
use kodiak_node::checkpoint::restore::{MARKER, Restore, check_empty, check_target};
use kodiak_node::config::data;
use kodiak_node::config::endpoints::shell_word;
use kodiak_node::config::layers::Layers;
use kodiak_node::config::roles::Role;
use kodiak_node::config::settings::Settings;
use kodiak_node::config::settings::units;
use kodiak_node::layout::initial::StorageOptions;
use kodiak_node::output::say;
use kodiak_node::text::printable;
use kodiak_node::{first_start, operator};
use kodiak_service::db::check_url;

use crate::commands::{recovery, up};

const EXAMPLES: &str = "Examples:
  kodiak checkpoint restore n1.kit --data /srv/kodiak --dry-run
  kodiak checkpoint restore n1.kit --data /srv/kodiak --listen 10.1.0.1:8080 --device /disks/*
  KODIAK_DATABASE=postgres://… kodiak checkpoint restore n1.kit --data /srv/kodiak
For a cluster, create it without --database. Then stop each node in turn, and run the last example there.
If the command is interrupted, run it again.";

/// See `kodiak checkpoint restore --help`.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    #[command(flatten)]
    kit: recovery::Options,
    /// Change nothing. List the checkpoints, and say what the chosen one does not cover.
    #[arg(long)]
    dry_run: bool,
    /// The time of the checkpoint, or its beginning. Default: the newest.
    #[arg(long, value_name = "TIME")]
    checkpoint: Option<String>,
    /// URL of an empty PostgreSQL database. Default: SQLite.
    #[arg(long, value_name = "URL", env = "KODIAK_DATABASE", hide_env_values = true)]
    database: Option<String>,
    /// TOML file with the keys of `[checkpoint]`, `[proxy.remote]` and `[chunks.store]` that differ from the kit's.
    #[arg(long, value_name = "FILE")]
    settings: Option<PathBuf>,
    /// Continue without damaged chunks and unreachable external stores, and mark what needs them as failed.
    #[arg(long)]
    accept_loss: bool,
    /// Listen address (HOST:PORT) for Swift and S3 of a new store. The other APIs use the same host. Default: 127.0.0.1:8080.
    #[arg(long, value_parser = units::resolve)]
    listen: Option<SocketAddr>,
    #[command(flatten)]
    storage: StorageOptions,
}

impl Arguments {
    /// The options for a new store, as the marker of an incomplete restore records them.
    fn store_options(&self, folder: &Path) -> Result<String> {
        let (given, none) = (
            format!("{:?}", (self.listen, &self.storage)),
            format!("{:?}", (None::<()>, StorageOptions::default())),
        );
        let earlier = std::fs::read_to_string(folder.join(MARKER)).unwrap_or_default();
        ensure!(
            !folder.join(data::CONFIG).exists() || given == none || given == earlier,
            "{} already has a store: leave out --listen and the options for devices, or use a new directory",
            folder.display()
        );
        self.storage.check().map(|()| given)
    }

    async fn choose(&self, remote: &Remote) -> Result<(Series, Head)> {
        let found = remote.all_series().await;
        let (all, others) = found
            .context("cannot use the kit's remote. If its address or key has changed, see --settings")?;
        let mut runs = Vec::new();
        for series in &all {
            runs.extend(series.checkpoints().await?.0.into_iter().map(|run| (run, series)));
        }
        ensure!(
            !all.is_empty() || others == 0,
            "the kit does not match the checkpoints in {}: they are encrypted with another identity.key. \
             Use the recovery kit of the cloud that wrote them",
            remote.name
        );
        ensure!(!runs.is_empty(), "{} has no complete checkpoint", remote.name);
        runs.retain(|(run, _)| run.to_string().starts_with(self.checkpoint.as_deref().unwrap_or_default()));
        runs.sort_by_key(|(run, _)| *run);
        // Any other series can be from a rehearsal, from a site that has returned, or from a database that was started over.
        let is_only_own = |newest: &Series| {
            runs.iter().all(|(_, it)| it.is_of_this_store() == (it.folder == newest.folder))
        };
        let chosen = match (&self.checkpoint, &runs[..]) {
            (Some(_), [only]) => Ok(*only),
            (None, [.., newest]) if is_only_own(newest.1) => Ok(*newest),
            (Some(time), _) => Err(format!("{} checkpoints match {time:?}", runs.len())),
            (None, _) => Err("the newest checkpoint may not be of the kit's cloud".into()),
        };
        if self.dry_run || chosen.is_err() {
            super::list(&all, "the kit's cloud").await?;
        }
        let (run, series) =
            chosen.or_else(|problem| bail!("{problem}. Choose one of the above with --checkpoint"))?;
        let head = series.head(run).await?;
        Ok((
            series.clone(),
            head.with_context(|| format!("checkpoint {run} is damaged. Choose another with --checkpoint"))?,
        ))
    }
}

fn warn_of_upload(remote: &Remote, folder: &Path) -> Result<()> {
    say!("\nOnce started, this cloud uploads a full copy of its data to {}.", remote.name);
    let config = folder.join(data::CONFIG);
    if Layers::read(&config)?.table().contains_key("checkpoint") {
        say!("For a rehearsal, first remove [checkpoint] from {}.", config.display());
    }
    let settings = Settings::load(&config)?;
    if settings.layers.shared().history.values().keys().any(|key| key.starts_with("checkpoint.")) {
        say!("For a rehearsal, first run: kodiak config unset checkpoint --data {}", shell_word(folder));
    }
    Ok(())
}

/// Ignores the port, which may be in use until the restored cloud starts.
fn check_address(listen: SocketAddr) -> Result<()> {
    let mut any_port = listen;
    any_port.set_port(0);
    let bound = std::net::TcpListener::bind(any_port);
    bound.map(drop).with_context(|| format!("--listen {listen} is not an address of this machine"))
}

pub fn run(arguments: &Arguments) -> Result<()> {
    let (folder, database) = (&arguments.kit.folder(), arguments.database.clone().map(Secret::new));
    arguments.database.as_deref().map(check_url).transpose().context("invalid PostgreSQL URL")?;
    arguments.listen.map(check_address).transpose()?;
    let origin = &Origin::open(arguments.kit.load()?, arguments.settings.as_deref())?;
    let choose = || {
        operator::runtime()?
            .block_on(arguments.choose(&origin.remote))
            .inspect(|(_, head)| super::describe(head))
    };
    if arguments.dry_run {
        choose()?;
        check_target(folder, database, origin)?;
        arguments.store_options(folder)?;
        say!("Nothing was changed.");
        return Ok(());
    }
    let lock = || {
        data::lock(folder)?
            .with_context(|| format!("{} is in use: run `kodiak down` first", folder.display()))
    };
    let held = folder.exists().then(lock).transpose()?;
    let (mut restored, options) =
        (check_target(folder, database.clone(), origin)?, arguments.store_options(folder)?);
    let chosen = restored.is_none().then(choose).transpose()?;
    if let Some(checkpoint) = restored.as_ref().map(|it| &it.checkpoint) {
        let wanted = arguments.checkpoint.as_deref().unwrap_or_default();
        ensure!(checkpoint.starts_with(wanted), "the database already holds checkpoint {checkpoint}");
    }
    data::make_folder(folder)?;
    let _lock = held.map_or_else(lock, Ok)?;
    let mark = || data::write_secret(&folder.join(MARKER), options.as_bytes());
    if !folder.join(data::CONFIG).exists() {
        mark()?;
        first_start::create(folder, &up::store_only(arguments.listen, arguments.storage.clone()))?;
    } else if chosen.is_some() && !folder.join(MARKER).exists() {
        check_empty(folder)?;
    }
    let settings = origin.settings_for(folder, database)?;
    ensure!(
        chosen.is_none() || settings.roles.has(Role::Api) && settings.roles.has(Role::Volume),
        "restore a node with the api and volume roles first"
    );
    mark()?;
    origin.write_shared_settings(folder, chosen.as_ref().map(|(_, head)| head))?;
    let (is_member, lacks_tls) =
        (settings.cluster.folder.is_some(), origin.settings.tls.is_some() && settings.tls.is_none());
    let mut restore = Restore { origin, folder, settings, accept_loss: arguments.accept_loss };
    restore.check_external_stores()?;
    if let Some((series, head)) = &chosen {
        restored = Some(restore.load(series, head)?);
    }
    let restored = restored.context("no checkpoint was chosen")?;
    restore.finish(&restored)?;
    warn_of_upload(&origin.remote, folder)?;
    say!("\nRestored checkpoint {}. Next:", restored.checkpoint);
    if is_member {
        say!("  Stop each node that is not restored yet, and run the same command there.");
    }
    let data = shell_word(folder);
    say!("  kodiak up -d{} --data {data}", if lacks_tls { " --tls" } else { "" });
    say!("  kodiak recovery create FILE --data {data}");
    for Replica { account, bucket, remote, remote_bucket } in
        chosen.into_iter().flat_map(|(_, head)| head.replicas)
    {
        let source = format!("{}/{remote_bucket}", remote.unwrap_or_default());
        let [source, bucket, account] = [source, bucket, account].map(|word| shell_word(printable(&word)));
        say!("  kodiak import start {source} --to {bucket} --account {account} -d --data {data}");
    }
    Ok(())
}
