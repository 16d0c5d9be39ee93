//! `kodiak recovery`: saves a node's keys, and rebuilds the node from them and its disks.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use kodiak_node::config::data;
use kodiak_node::config::endpoints::shell_word;
use kodiak_node::config::settings::Settings;
use kodiak_node::control_plane::backup::{self, Backups};
use kodiak_node::object_plane::open;
use kodiak_node::output::{complain, say};
use kodiak_node::recovery::kit::{self, Kit};
use kodiak_node::recovery::{lost_disks, restore};

const MIN_PASSPHRASE: usize = 8;

/// See `kodiak recovery --help`.
#[derive(Subcommand, Debug)]
pub enum RecoveryCommand {
    /// Write this node's keys and configuration to a recovery kit, encrypted with a passphrase.
    #[command(after_help = "Example: kodiak recovery create n1.kit --data /srv/kodiak

Keep the kit away from this machine. One kit serves all machines of `kodiak setup`. In other clusters, each node has
its own. Changes of disks, rings and members need no new kit.")]
    Create(Options),
    /// Rebuild a node's data directory from its kit and its disks, with the latest backup of the control plane.
    #[command(after_help = "Example: kodiak recovery restore n1.kit /mnt/a /mnt/b /mnt/c --data /srv/kodiak

Run it as the user who runs Kodiak and owns the disks' files. The old data directory must never be started again.")]
    Restore {
        #[command(flatten)]
        options: Options,
        /// The directories of the node's devices, in any order.
        #[arg(required = true)]
        disks: Vec<PathBuf>,
    },
    /// Write the files of a kit to a new directory, to put a single lost or damaged key back.
    #[command(after_help = "Example: kodiak recovery extract n1.kit --to n1-keys

The files are not encrypted. Copy the one that you need, and delete the directory.")]
    Extract {
        #[command(flatten)]
        options: Options,
        /// A directory that does not exist yet.
        #[arg(long, value_name = "DIR")]
        to: PathBuf,
    },
}

/// A kit and a data directory.
#[derive(Args, Debug)]
pub struct Options {
    /// The recovery kit.
    file: PathBuf,
    /// Read the passphrase from this file. Default: `KODIAK_PASSPHRASE`, or else ask for it.
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
}

impl Options {
    pub fn load(&self) -> Result<Kit> {
        Kit::load(&self.file, &self.passphrase(false)?)
    }

    pub fn folder(&self) -> PathBuf {
        data::resolve(&self.data.clone().unwrap_or_else(data::default_folder))
    }

    /// White space around it does not count, so that a file and a typed passphrase agree.
    fn passphrase(&self, is_new: bool) -> Result<String> {
        let text = match (&self.passphrase_file, std::env::var_os("KODIAK_PASSPHRASE")) {
            (Some(file), _) => {
                std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?
            }
            (None, Some(text)) => text.into_string().ok().context("KODIAK_PASSPHRASE is not valid UTF-8")?,
            (None, None) => {
                let typed = prompt("Passphrase: ")?;
                ensure!(!is_new || prompt("Repeat it: ")? == typed, "the passphrases differ");
                typed
            }
        };
        let passphrase = text.trim_start_matches('\u{feff}').trim();
        ensure!(!passphrase.contains(['\n', '\r', '\0']), "the passphrase must be one line of UTF-8 text");
        ensure!(
            !is_new || passphrase.chars().count() >= MIN_PASSPHRASE,
            "the passphrase needs at least {MIN_PASSPHRASE} characters"
        );
        Ok(passphrase.into())
    }
}

fn prompt(text: &str) -> Result<String> {
    ensure!(
        std::io::stderr().is_terminal(),
        "a passphrase is needed: use --passphrase-file or KODIAK_PASSPHRASE"
    );
    crate::prompt::secret(text).context("cannot read the passphrase")
}

/// Runs the command.
pub fn run(command: RecoveryCommand) -> Result<()> {
    match command {
        RecoveryCommand::Create(options) => create(&options),
        RecoveryCommand::Restore { options, disks } => restore(&options, &disks),
        RecoveryCommand::Extract { options, to } => extract(&options, &to),
    }
}

fn create(options: &Options) -> Result<()> {
    let (folder, file) = (options.folder(), options.file.display());
    let settings = Settings::load(&folder.join(data::CONFIG))?;
    ensure!(
        !settings.storage.devices.is_empty() || settings.checkpoint.is_some(),
        "this node has no devices to recover. If it is lost, join a new one"
    );
    ensure!(!options.file.exists(), "{file} already exists: choose another file");
    ensure!(
        !data::resolve(&options.file).starts_with(&folder),
        "{file} would be lost with the data directory: choose another place"
    );
    let (fingerprint, kit) = (kit::fingerprint(&folder, &settings)?, Kit::collect(&folder, &settings)?);
    kit.save(&options.file, &options.passphrase(true)?)?;
    if let Err(error) = kit::record(&settings, &fingerprint) {
        complain(format_args!("Warning: the reminder will stay: {error:#}"));
    }
    if settings.cluster.folder.is_some() && uses_sqlite(&settings) && settings.checkpoint.is_none() {
        complain(format_args!("Warning: {NO_BACKUPS}"));
    }
    say!("Wrote {file}. Keep it and its passphrase away from this machine.");
    Ok(())
}

fn extract(options: &Options, folder: &Path) -> Result<()> {
    ensure!(!folder.exists(), "{} already exists: choose a new directory", folder.display());
    let kit = options.load()?;
    // Under its own name, the configuration would make the directory look like a node's.
    let configuration = (PathBuf::from(format!("{}.saved", data::CONFIG)), kit.configuration.into_bytes());
    data::make_folder(folder)?;
    for (name, content) in kit.files.into_iter().chain([configuration]) {
        let file = folder.join(name);
        data::make_folder(file.parent().unwrap_or(folder))?;
        data::write_secret(&file, &content)?;
        say!("{}", file.display());
    }
    Ok(())
}

const NO_BACKUPS: &str = "a cluster member takes no backups of its SQLite database, so the kit restores only the \
    object store. See `kodiak database --help`.";

fn uses_sqlite(settings: &Settings) -> bool {
    settings.identity.is_some() && settings.database.url.is_none()
}

fn restore(options: &Options, disks: &[PathBuf]) -> Result<()> {
    let folder = options.folder();
    let config = folder.join(data::CONFIG);
    ensure!(
        !Settings::load(&config).is_ok_and(|it| uses_sqlite(&it) && !it.database.file.exists()),
        "{} already has a node, but no database. Finish with `kodiak identity restore`",
        folder.display()
    );
    ensure!(!config.exists(), "{} already has a node: choose a new directory with --data", folder.display());
    let kit = options.load()?;
    data::make_folder(&folder)?;
    let _lock = data::lock(&folder)?.context("another process is using the data directory")?;
    for name in restore::rebuild(&folder, &kit, disks)? {
        complain(format_args!(
            "Warning: the disk of device {name} was not given. Set its path in {}, or see `kodiak device replace --help`.",
            config.display()
        ));
    }
    let settings = Settings::load(&config)?;
    kit::record(&settings, &kit::fingerprint(&folder, &settings)?)?;
    say!("Restored the keys, configuration and rings of node {}.", settings.cluster.node);
    if uses_sqlite(&settings) && !settings.database.file.exists() {
        restore_database(&folder, &settings)?;
    }
    lost_disks::report(&settings)?;
    say!(
        "Check the listen addresses in {}, then run: kodiak up --data {}",
        config.display(),
        shell_word(&folder)
    );
    Ok(())
}

fn restore_database(folder: &Path, settings: &Settings) -> Result<()> {
    if settings.cluster.folder.is_some() {
        complain(format_args!("Warning: {NO_BACKUPS}"));
        return Ok(());
    }
    data::make_folder(settings.database.file.parent().unwrap_or(folder))?;
    for (name, backend) in settings.volume.iter().flat_map(|volume| &volume.backends) {
        if let kodiak_volume::BackendSettings::File { folder: volumes } = backend
            && volumes.starts_with(folder)
        {
            data::make_folder(volumes)?;
            complain(format_args!(
                "Warning: any volumes of the backend {name} were in the old data directory. They get the status \
                 `error`. Copy their files to {} and reset the status, or delete them.",
                volumes.display()
            ));
        }
    }
    super::identity::mark_empty_backends(settings)?;
    let restored = open::offline_backfilled(settings, async |store| {
        backup::restore(Backups::own(store, settings)?, (settings, folder), None).await
    });
    let time = restored.context(
        "the control plane was not restored. Replace any missing disks, and run `kodiak identity restore`. To start \
         with an empty one instead, see `kodiak database adopt --help`",
    )?;
    say!("Restored the control plane from its backup of {time}.");
    Ok(())
}
