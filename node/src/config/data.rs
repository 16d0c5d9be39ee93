//! The data folder that `kodiak up` makes: devices, rings, credentials, configuration.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, OpenOptions};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use kodiak_auth::{FixedUser, Secret};
use kodiak_cluster::disk::Slot;
use kodiak_storage_node::{DeviceSettings, NodeSettings};
use rand::Rng;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::config::layers::Layers;
use crate::config::settings::{ClusterSettings, LISTING_ROWS, MetricsSettings, ProxySettings, Settings};
use crate::output::complain;

/// The configuration in a data folder.
pub const CONFIG: &str = "kodiak.toml";
/// Says what `kodiak cluster start` is waiting for, while the folder has no configuration.
pub const WAITING: &str = "waiting";
/// The file with the key that places names.
pub const PLACEMENT_KEY: &str = "placement.key";
/// The file with the key that seals identity's secrets.
pub const IDENTITY_KEY: &str = "identity.key";
/// For people: `. openrc`.
pub const OPENRC: &str = "openrc";
/// The data directory of the packaged units.
pub const SYSTEM: &str = "/var/lib/kodiak";
/// The file by which `kodiak down` asks for a shutdown of the guests.
const STOP_GUESTS: &str = "stop-guests";
/// Two to this many partitions: a hundred and more for each device of a small store, which may grow to
/// some tens of devices before they are too few.
pub const PART_POWER: u8 = 10;

/// The data folder of the command line, if clap has rejected that and it is this subcommand with flags.
pub fn folder_of_rejected(command: [&str; 2]) -> Option<PathBuf> {
    let words: Vec<OsString> = std::env::args_os().skip(1).collect();
    // Without flags, the operator only wants to see the usage.
    if words.len() <= 2 || words[..2] != command {
        return None;
    }
    let flag =
        words.iter().enumerate().find_map(|(index, word)| match word.as_bytes().strip_prefix(b"--data")? {
            [] => words.get(index + 1).filter(|value| !value.as_bytes().starts_with(b"-")).map(PathBuf::from),
            rest => rest.strip_prefix(b"=").map(|value| OsStr::from_bytes(value).into()),
        });
    Some(flag.or_else(|| std::env::var_os("KODIAK_DATA").map(PathBuf::from)).unwrap_or_else(default_folder))
}

/// Where identity is served if nothing else is said: a free port, if clients' is one.
pub fn identity_port(listen: SocketAddr) -> u16 {
    if listen.port() == 0 { 0 } else { 5000 }
}

/// Makes a folder that only its owner may enter.
pub fn make_folder(path: &Path) -> Result<()> {
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    made.with_context(|| format!("cannot create directory {}", path.display()))
}

/// What a node's settings say about its slots.
pub fn slots(settings: &Settings) -> Vec<Slot> {
    let devices = settings.storage.devices.iter();
    devices.map(|device| Slot { device: device.name.clone(), path: device.path.clone() }).collect()
}

/// Names of the first devices.
pub fn device_names(devices: u16) -> Vec<String> {
    (1..=devices).map(|number| format!("d{number}")).collect()
}

/// Creates the placement key, unless the folder has one.
pub fn make_placement_key(data: &Path) -> Result<()> {
    crate::config::key_file::read_or_create(&data.join(PLACEMENT_KEY)).map(drop)
}

/// 256 random bits, in hex digits.
pub fn new_key() -> String {
    let mut key = [0; 32];
    rand::rng().fill_bytes(&mut key);
    hex::encode(key)
}

/// Writes the configuration: afterwards the folder is one that is used.
pub fn write_settings(data: &Path, settings: &impl serde::Serialize) -> Result<()> {
    let text = toml::to_string_pretty(settings).context("cannot write the configuration")?;
    let text =
        format!("# Kodiak configuration, used by `kodiak up` and `kodiak run --config kodiak.toml`.\n{text}");
    write_secret(&data.join(CONFIG), text.as_bytes())?;
    // The folder's own name must outlast a power loss as what is in it does.
    let parent = data.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let synced = File::open(parent).and_then(|parent| parent.sync_all());
    synced.with_context(|| format!("cannot sync directory {}", parent.display()))
}

/// Changes keys of the configuration, and keeps the rest of its text. An unchanged file is not written.
pub fn edit_settings(data: &Path, edit: impl FnOnce(&mut toml_edit::DocumentMut)) -> Result<()> {
    let file = data.join(CONFIG);
    let text = fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
    let mut document: toml_edit::DocumentMut = text.parse().context("cannot parse kodiak.toml")?;
    edit(&mut document);
    let edited = document.to_string();
    if edited == text {
        return Ok(());
    }
    if let Err(hidden) = Layers::read(&file)?.edited(&edited) {
        complain(format_args!("Warning: {hidden:#}."));
    }
    write_secret(&file, edited.as_bytes())
}

/// A configuration with defaults for the rest; `addresses` are of the front door and of the metrics.
pub fn settings(
    cluster: ClusterSettings,
    devices: Vec<DeviceSettings>,
    addresses: (SocketAddr, SocketAddr),
    users: Vec<FixedUser>,
) -> Settings {
    let mut server = kodiak_proxy::server::ServerSettings::default();
    if cluster.folder.is_some() {
        // Other nodes serve meanwhile, so long transfers can finish. It fits the Helm chart's grace period of 60 s.
        server.drain = 40;
    }

    Settings {
        name: None,
        roles: Default::default(),
        cluster,
        proxy: ProxySettings {
            listen: addresses.0,
            public_url: None,
            roles: Default::default(),
            keystone: None,
            server,
            swift: Default::default(),
            s3: Default::default(),
            website: Default::default(),
            read_affinity: Default::default(),
            write_affinity: Default::default(),
            reaper: Default::default(),
            encryption: Default::default(),
            webhooks: Default::default(),
            issuers: Default::default(),
            remotes: Default::default(),
            rate_limits: Default::default(),
            lifecycle: Default::default(),
            token_life: 86_400,
            listing_rows: LISTING_ROWS,
        },
        metrics: MetricsSettings { listen: Some(addresses.1), buckets: None },
        alerts: None,
        tls: None,
        forwarding: Default::default(),
        audit: Default::default(),
        storage: NodeSettings { devices, ..Default::default() },
        index: None,
        database: Default::default(),
        queue: Default::default(),
        chunks: Default::default(),
        checkpoint: None,
        identity: None,
        dashboard: None,
        sso: Default::default(),
        image: None,
        image_catalogue: None,
        volume: None,
        volume_defaults: Default::default(),
        volume_storage_policy: Default::default(),
        network: None,
        compute: None,
        host: Default::default(),
        users,
        admin_key: Default::default(),
        log: Default::default(),
        layers: Default::default(),
    }
}

/// The first user, with random keys.
pub fn administrator() -> FixedUser {
    FixedUser {
        account: "kodiak".into(),
        name: "admin".into(),
        key: Secret::new(random_text(40)),
        access_key: Some(random_text(20).to_uppercase()),
        admin: true,
        reseller_admin: true,
    }
}

/// Random letters and digits, from the system's generator.
pub fn random_text(length: usize) -> String {
    const LETTERS: &[u8; 32] = b"abcdefghijkmnpqrstuvwxyz23456789";
    let mut bytes = vec![0; length];
    rand::rng().fill_bytes(&mut bytes);
    bytes.iter().map(|byte| char::from(LETTERS[usize::from(byte % 32)])).collect()
}

/// Writes a file that only its owner may read, at once and onto stable storage.
pub fn write_secret(path: &Path, content: &[u8]) -> Result<()> {
    kodiak_cluster::file::replace(path, content).with_context(|| format!("cannot write {}", path.display()))
}

/// Asks the server to shut its guests down when it next stops. A signal for this would kill an older server.
pub fn request_guest_shutdown(data: &Path) -> Result<()> {
    let path = data.join(STOP_GUESTS);
    File::create(&path).map(drop).with_context(|| format!("cannot create {}", path.display()))
}

/// Whether [`request_guest_shutdown`] was called. Clears the request.
pub fn take_guest_shutdown_request(data: &Path) -> bool {
    fs::remove_file(data.join(STOP_GUESTS)).is_ok()
}

/// Held while a server runs in a folder, or a command changes it.
pub struct Lock(#[expect(dead_code, reason = "the lock lives as long as the files are open")] Vec<File>);

/// Takes the folder for this process; none if another has it.
///
/// This locks both `kodiak.lock`, which older releases use, and the folder itself, which works even if it is read-only.
pub fn lock(data: &Path) -> Result<Option<Lock>> {
    let (path, mut held) = (data.join("kodiak.lock"), Vec::new());
    match OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path) {
        Ok(file) => match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => held.push(file),
            Err(Errno::WOULDBLOCK) => return Ok(None),
            Err(error) => return Err(error).with_context(|| format!("cannot lock {}", path.display())),
        },
        Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) => {
        }
        Err(error) => return Err(error).with_context(|| format!("cannot open {}", path.display())),
    }
    let folder = File::open(data).with_context(|| format!("cannot open {}", data.display()))?;
    match flock(&folder, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => held.push(folder),
        Err(Errno::WOULDBLOCK) => return Ok(None),
        // NFS cannot lock a folder.
        Err(error) => tracing::debug!(%error, "cannot lock {}", data.display()),
    }
    Ok(Some(Lock(held)))
}

/// The absolute form of a path, with symlinks resolved as far as it exists.
pub fn resolve(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let resolved = |base: &Path| Some(base.canonicalize().ok()?.join(path.strip_prefix(base).ok()?));
    path.ancestors().find_map(resolved).unwrap_or_else(|| path.clone()).components().collect()
}

/// Refuses two devices in one directory. It resolves only paths that look equal, because a disk may hang.
pub(crate) fn require_distinct_devices(devices: &[DeviceSettings]) -> Result<()> {
    for (index, DeviceSettings { name, path, .. }) in devices.iter().enumerate() {
        for other in devices[..index].iter().filter(|other| normalize(&other.path) == normalize(path)) {
            ensure!(
                resolve(&other.path) != resolve(path),
                "devices {} and {name} both use {}: give each device its own directory",
                other.name,
                path.display()
            );
        }
    }
    Ok(())
}

/// Removes each `..` without reading the file system.
fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for part in path {
        if part != ".." || !normal.pop() {
            normal.push(part);
        }
    }
    normal
}

/// The package's data directory, unless it is missing or known to be empty.
pub fn packaged_folder() -> Option<PathBuf> {
    let is_used = fs::read_dir(SYSTEM).map_or_else(
        |error| error.kind() == ErrorKind::PermissionDenied,
        |mut entries| entries.next().is_some(),
    );
    is_used.then(|| SYSTEM.into())
}

/// Where `up` keeps its data if it is not told: `$XDG_DATA_HOME/kodiak`, or `~/.local/share/kodiak`.
pub fn default_folder() -> PathBuf {
    let home = || std::env::var_os("HOME").map(|home| Path::new(&home).join(".local/share"));
    let base = std::env::var_os("XDG_DATA_HOME").map(PathBuf::from).or_else(home);
    let folder = base.map_or_else(|| SYSTEM.into(), |base| base.join("kodiak"));
    // The home of the package's system user is the data folder itself, unless a store is already below it.
    let is_system_user = folder == Path::new(SYSTEM).join(".local/share/kodiak");
    if is_system_user && !folder.join(CONFIG).exists() { SYSTEM.into() } else { folder }
}
