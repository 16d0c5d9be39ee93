//! Serves volumes to those who use them, by NBD on Unix sockets: those that are files by a `qemu-nbd` each.
//!
//! These servers outlive this process, so that nobody who uses a volume notices a restart; the next process finds them again
//! by their files. What this process serves itself is there again when it is. Only who may enter the folder can reach them.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::io;
use std::ops::Deref;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kodiak_blocks::served::{Lent, Server, Unflushed};
use kodiak_service::nbd::Device;
use kodiak_service::{Error, Result};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::process::Command;
use tokio::sync::{Mutex as Turn, MutexGuard, OwnedMutexGuard, OwnedRwLockWriteGuard};

use super::iscsi::Targets;
use super::pid_file;
use super::private_sockets::{PrivateSockets, private_socket_name};
use super::qemu::Opened;
use super::short_path::ShortPath;
use crate::settings::IscsiSettings;

/// How names of sockets end that only one program knows.
pub const LENT: &str = ".lent";
/// How long a server may take to start.
pub const START: Duration = Duration::from_secs(20);
/// How long one may take to write what it has before it is killed.
const END: Duration = Duration::from_secs(10);
/// How long the end of this process may wait for what was written to volumes; `kodiak down` waits for a minute.
const SETTLE: Duration = Duration::from_secs(30);
/// How long somebody may still go by a row that has said that a volume is used.
const WITHDRAWN: Duration = Duration::from_secs(30);
/// How long `qemu-nbd` may take to notice that its client has exited.
const DISCONNECT: Duration = Duration::from_secs(2);
/// How often is looked whether one has ended.
pub const LOOK: Duration = Duration::from_millis(10);

/// A folder with a socket and the number of the process for each volume that is served.
pub struct Exports {
    folder: PathBuf,
    /// The same folder, as the addresses of sockets name it.
    sockets: ShortPath,
    /// One change of a volume's server after the other.
    turns: Mutex<HashMap<String, Arc<Turn<()>>>>,
    /// Volumes whose last user has just left, and when.
    withdrawn: Mutex<HashMap<String, Instant>>,
    /// Servers in this process.
    own: Turn<HashMap<String, Server>>,
    /// For those who reach them by iSCSI.
    targets: Option<Targets>,
    private: Turn<PrivateSockets>,
}

/// A file of this machine that goes when this is dropped, or at the next start.
pub struct Scratch(PathBuf);

impl Deref for Scratch {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.0
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = remove(&self.0) {
            tracing::warn!(%error, "failed to remove temporary file");
        }
    }
}

/// A server that stands still until this is dropped. Nobody starts or ends it meanwhile.
pub struct Paused {
    server: Option<Pid>,
    _own: Option<OwnedRwLockWriteGuard<()>>,
    _turn: OwnedMutexGuard<()>,
}

impl Drop for Paused {
    fn drop(&mut self) {
        if let Some(pid) = self.server {
            go_on(pid);
        }
    }
}

fn go_on(pid: Pid) {
    if let Err(error) = kill_process(pid, Signal::CONT) {
        tracing::warn!(%error, ?pid, "failed to resume volume export process");
    }
}

impl Exports {
    /// Opens the folder. A server that a killed process had stopped goes on.
    pub fn open(folder: &Path, iscsi: Option<IscsiSettings>) -> io::Result<Exports> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        let exports = Exports::new(folder.canonicalize()?, iscsi);
        end_orphans(exports.sockets.path())?;
        for entry in fs::read_dir(&exports.folder)? {
            let path = entry?.path();
            if path.to_string_lossy().ends_with(LENT) {
                fs::remove_file(path)?;
            }
        }
        let running = exports.running()?;
        for volume in &running {
            exports.process(volume)?.into_iter().for_each(go_on);
        }
        // Of servers that were killed while they began.
        for entry in fs::read_dir(&exports.folder)? {
            let path = entry?.path();
            let volume = path.file_stem().and_then(|name| name.to_str()).unwrap_or_default();
            if path.extension().is_some_and(|it| it == "log") && running.iter().all(|one| one != volume) {
                fs::remove_file(&path)?;
            }
        }
        Ok(exports)
    }

    /// `folder` must be canonical.
    fn new(folder: PathBuf, iscsi: Option<IscsiSettings>) -> Exports {
        Exports {
            private: Turn::new(PrivateSockets::new(&folder)),
            sockets: ShortPath::new(&folder),
            targets: iscsi.map(|iscsi| Targets::new(iscsi, &folder)),
            turns: Mutex::default(),
            withdrawn: Mutex::default(),
            own: Turn::default(),
            folder,
        }
    }

    /// Where sockets and secrets are: nobody else may enter it.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// [`Exports::folder`] by a path that is short enough for the address of a socket.
    pub fn sockets(&self) -> Result<&Path> {
        self.sockets.ensure().map_err(Error::internal)?;
        Ok(self.sockets.path())
    }

    /// Where a volume is reached.
    pub fn socket(&self, volume: &str) -> PathBuf {
        self.sockets.path().join(format!("{volume}.sock"))
    }

    /// The path of an attachment's private socket.
    pub fn private_socket(&self, attachment: &str) -> PathBuf {
        self.sockets.path().join(private_socket_name(attachment))
    }

    /// Locks the private sockets. A caller that adds one reads the attachment's row under this lock, so it cannot undo a fence.
    pub async fn private_sockets(&self) -> MutexGuard<'_, PrivateSockets> {
        self.private.lock().await
    }

    fn pid_file(&self, volume: &str) -> PathBuf {
        self.folder.join(format!("{volume}.pid"))
    }

    /// Volumes that are served, or were when their servers died.
    pub fn running(&self) -> io::Result<BTreeSet<String>> {
        let mut volumes = BTreeSet::new();
        for entry in fs::read_dir(&self.folder)? {
            let name = entry?.file_name();
            let volume =
                name.to_str().and_then(|name| name.strip_suffix(".sock").or(name.strip_suffix(".pid")));
            volumes.extend(volume.map(ToOwned::to_owned));
        }
        Ok(volumes)
    }

    /// The volume's server, if it lives. Another process may have its number by now.
    fn process(&self, volume: &str) -> io::Result<Option<Pid>> {
        pid_file::find(&self.pid_file(volume), &argument("socket", &self.socket(volume)))
    }

    async fn turn(&self, volume: &str) -> OwnedMutexGuard<()> {
        let turn = {
            let mut turns = self.turns.lock();
            // Those that nobody has or waits for.
            turns.retain(|_, turn| Arc::strong_count(turn) > 1);
            turns.entry(volume.to_owned()).or_default().clone()
        };
        turn.lock_owned().await
    }

    async fn turn_to_serve(&self, volume: &str) -> Result<OwnedMutexGuard<()>> {
        let turn = self.turn(volume).await;
        self.sockets()?;
        match self.withdrawn.lock().get(volume) {
            Some(since) if since.elapsed() < WITHDRAWN => {
                Err(Error::Unavailable("The volume was just detached. Try again shortly.".into()))
            }
            _ => Ok(turn),
        }
    }

    /// Stops a volume's server, and refuses for a while to start it: its row says only later that the last user has left,
    /// and until then the server would be taken for one that has died.
    pub async fn withdraw(&self, volume: &str) -> Result<()> {
        self.withdrawn.lock().retain(|_, since| since.elapsed() < WITHDRAWN);
        self.withdrawn.lock().insert(volume.to_owned(), Instant::now());
        self.stop(volume).await
    }

    /// A volume has a new user: it may be served, though it was withdrawn.
    pub fn allow(&self, volume: &str) {
        self.withdrawn.lock().remove(volume);
    }

    /// Serves in this process what is no file, if it is not served yet; where.
    pub async fn serve(
        &self,
        volume: &str,
        open: impl Future<Output = Result<Arc<dyn Device>>>,
    ) -> Result<PathBuf> {
        let _turn = self.turn_to_serve(volume).await?;
        let socket = self.socket(volume);
        if self.own.lock().await.contains_key(volume) {
            return Ok(socket);
        }
        remove(&socket)?;
        let device = open.await?;
        // Clients on this machine outlive this process; those on others, which come by iSCSI, outlive the machine too.
        let kept = device.keep_unflushed().await?;
        let unflushed = if kept && self.targets.is_none() { Unflushed::Kept } else { Unflushed::Never };
        let server = Server::start(&socket, volume, (device, unflushed))?;
        self.own.lock().await.insert(volume.to_owned(), server);
        Ok(socket)
    }

    /// Serves a device to a program that ends soon.
    pub fn lend(&self, device: Arc<dyn Device>) -> Result<Lent> {
        let socket = self.sockets()?.join(format!("{}{LENT}", uuid::Uuid::new_v4().simple()));
        Lent::start(socket, device)
    }

    /// Where there may be a file for a while: it is not there yet.
    pub fn scratch(&self) -> Scratch {
        Scratch(self.folder.join(format!("{}{LENT}", uuid::Uuid::new_v4().simple())))
    }

    /// Serves a volume that is a file, if it is not served yet; where.
    pub async fn start(&self, volume: &str, opened: &Opened) -> Result<PathBuf> {
        let _turn = self.turn_to_serve(volume).await?;
        let socket = self.socket(volume);
        if self.process(volume).map_err(Error::internal)?.is_some() {
            return Ok(socket);
        }
        remove(&socket)?;
        let mut command = Command::new("qemu-nbd");
        command.args(["--fork", "--persistent", "--shared=0", "--discard=unmap"]);
        command.arg(argument("socket", &socket)).arg(argument("pid-file", &self.pid_file(volume)));
        command.arg(format!("--export-name={volume}"));
        let _secret = opened.add_to(&mut command, &self.folder)?;
        start(command, &self.folder.join(format!("{volume}.log"))).await?;
        Ok(socket)
    }

    /// Lets those with the password to a volume that is served by iSCSI; how they reach it. None: there is no such way.
    pub async fn lead(&self, volume: &str, password: &str) -> Result<Option<Value>> {
        let Some(targets) = &self.targets else { return Ok(None) };
        let _turn = self.turn_to_serve(volume).await?;
        targets.start(volume, (&self.socket(volume), password)).await.map(Some)
    }

    /// Serves a volume no longer. What was written through it is on stable storage then.
    ///
    /// On a full store that holds only for what the client has flushed. The rest is in the write log.
    pub async fn stop(&self, volume: &str) -> Result<()> {
        self.hold_stopped(volume).await.map(drop)
    }

    /// Like [`Exports::stop`], but fails if `qemu-nbd` does not exit by itself. A guest on another host may still run,
    /// and expects its unflushed writes after reconnecting.
    pub async fn stop_without_killing(&self, volume: &str) -> Result<()> {
        if let Some(pid) = self.process(volume).map_err(Error::internal)? {
            go_on(pid);
            let _ = kill_process(pid, Signal::TERM);
            if !becomes_true(END, || matches!(self.process(volume), Ok(None))).await {
                let message = format!("The export of volume {volume} has not exited yet. Try again shortly.");
                return Err(Error::Unavailable(message));
            }
        }
        self.stop(volume).await
    }

    /// Like [`Exports::stop`], and the export cannot start again until the result is dropped.
    pub async fn hold_stopped(&self, volume: &str) -> Result<OwnedMutexGuard<()>> {
        let turn = self.turn(volume).await;
        if let Some(targets) = &self.targets {
            targets.stop(volume).await?;
        }
        let own = self.own.lock().await.remove(volume);
        if let Some(server) = own {
            match server.end().await {
                // Deleting the volume may be the only way to free space, and it must be detached first.
                Err(error @ Error::Full(_)) => {
                    tracing::warn!(%error, volume, "a detached volume's last writes stay in its write log");
                }
                ended => ended?,
            }
        }
        if let Some(pid) = self.process(volume).map_err(Error::internal)? {
            let lives = || !matches!(self.process(volume), Ok(None));
            end(pid, lives).await;
            if lives() {
                // It has just been killed. This waits for it.
                end(pid, lives).await;
            }
            if lives() {
                // A process that is stuck in a write survives SIGKILL, and that write can still land.
                let message = format!("The export of volume {volume} has not exited yet. Try again shortly.");
                return Err(Error::Unavailable(message));
            }
        }
        remove(&self.folder.join(format!("{volume}.sock")))?;
        remove(&self.pid_file(volume))?;
        Ok(turn)
    }

    /// Brings what was written to the volumes that this process serves where it stays: before it ends. What takes too long is left
    /// to the next one.
    pub async fn settle(&self) {
        let settling: Vec<_> = self.own.lock().await.values().map(Server::settle).collect();
        let late = || Error::Unavailable("Timed out flushing the volume.".into());
        let settling = settling.into_iter().map(|one| tokio::time::timeout(SETTLE, one));
        for settled in join_all(settling).await {
            if let Err(error) = settled.map_err(|_| late()).flatten() {
                tracing::warn!(%error, "failed to flush volume; recent writes are on this node only");
            }
        }
    }

    /// Stores what was written to one volume, if this process serves it.
    pub async fn settle_one(&self, volume: &str) -> Result<()> {
        let settling = self.own.lock().await.get(volume).map(Server::settle);
        match settling {
            Some(settling) => settling.await,
            None => Ok(()),
        }
    }

    /// Whether this process serves a volume that another writer has opened since.
    pub async fn is_fenced(&self, volume: &str) -> bool {
        let device = self.own.lock().await.get(volume).map(Server::device);
        matches!(device, Some(device) if device.is_fenced().await)
    }

    /// Lets nobody write to a volume for a moment. Who uses it waits.
    pub async fn pause(&self, volume: &str) -> Result<Paused> {
        let turn = self.turn(volume).await;
        let server = self.process(volume).map_err(Error::internal)?;
        let server = server.filter(|pid| kill_process(*pid, Signal::STOP).is_ok());
        let own = self.own.lock().await;
        let own = match own.get(volume) {
            Some(server) => Some(server.pause().await),
            None => None,
        };
        Ok(Paused { server, _own: own, _turn: turn })
    }

    /// Whether a volume is served.
    #[cfg(test)]
    pub fn is_running(&self, volume: &str) -> bool {
        self.process(volume).unwrap().is_some()
    }

    /// Whether a client is connected, or may be: callers stop servers that are unused.
    pub fn is_used(&self, volume: &str) -> bool {
        const CONNECTED: &str = "03";
        let Ok(sockets) = fs::read("/proc/net/unix") else { return true };
        let socket = self.socket(volume);
        let path = socket.to_string_lossy();
        // Any program can give a socket a name that is not UTF-8.
        let sockets = String::from_utf8_lossy(&sockets);
        sockets
            .lines()
            .any(|line| line.ends_with(&*path) && line.split_whitespace().nth(5) == Some(CONNECTED))
            || self.has_foreign_client(volume, &sockets).unwrap_or(true)
    }

    /// Both ends of a connection belong to the client's network namespace, so a guest's is missing from our table of `sockets`.
    fn has_foreign_client(&self, volume: &str, sockets: &str) -> io::Result<bool> {
        if self.own.try_lock().map_err(io::Error::other)?.get(volume).is_some_and(Server::has_clients) {
            return Ok(true);
        }
        let Some(pid) = self.process(volume)? else { return Ok(false) };
        let is_listed =
            |inode: &str| sockets.lines().any(|line| line.split_whitespace().nth(6) == Some(inode));
        for entry in fs::read_dir(format!("/proc/{}/fd", pid.as_raw_nonzero()))? {
            let target = fs::read_link(entry?.path())?;
            let inode = target.to_str().and_then(|target| target.strip_prefix("socket:[")?.strip_suffix(']'));
            if inode.is_some_and(|inode| !is_listed(inode)) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Stops each idle `qemu-nbd` that serves from `folder`. Call it only while the volume service is stopped.
pub async fn stop_idle_exports(folder: &Path) -> Result<()> {
    let exports = match folder.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        folder => Exports::new(folder.map_err(Error::internal)?, None),
    };
    let stop = async |volume: &String| {
        let Some(pid) = exports.process(volume).map_err(Error::internal)? else { return Ok(()) };
        // A crash during a snapshot leaves it paused.
        go_on(pid);
        if !becomes_true(DISCONNECT, || !exports.is_used(volume)).await {
            return Ok(());
        }
        exports.stop_without_killing(volume).await
    };
    let volumes = exports.running().map_err(Error::internal)?;
    join_all(volumes.iter().map(stop)).await.into_iter().collect()
}

/// The IDs of the volumes whose `qemu-nbd` still serves from `folder`, as one with a client does after
/// [`stop_idle_exports`].
pub fn exports_in_use(folder: &Path) -> io::Result<BTreeSet<String>> {
    let exports = match folder.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
        folder => Exports::new(folder?, None),
    };
    let mut volumes = exports.running()?;
    volumes.retain(|volume| !matches!(exports.process(volume), Ok(None)));
    Ok(volumes)
}

async fn becomes_true(limit: Duration, condition: impl Fn() -> bool) -> bool {
    let wait = async {
        while !condition() {
            tokio::time::sleep(LOOK).await;
        }
    };
    tokio::time::timeout(limit, wait).await.is_ok()
}

/// Kills servers that a killed process had only just started: they would wait for it for ever, with a disk open.
fn end_orphans(folder: &Path) -> io::Result<()> {
    let socket = argument("socket", folder);
    for entry in fs::read_dir("/proc")? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str());
        let pid = name.and_then(|name| name.parse().ok()).and_then(Pid::from_raw);
        // Most of them are others'.
        let (Some(pid), Ok(command)) = (pid, fs::read(path.join("cmdline"))) else { continue };
        let lent = |word: &[u8]| word.starts_with(socket.as_bytes()) && word.ends_with(LENT.as_bytes());
        if command.split(|byte| *byte == 0).any(lent) {
            let _ = kill_process(pid, Signal::KILL);
        }
    }
    Ok(())
}

/// Ends a process, if need be by force.
pub async fn end(pid: Pid, lives: impl Fn() -> bool) {
    let _ = kill_process(pid, Signal::CONT);
    let _ = kill_process(pid, Signal::TERM);
    let ended = async {
        while lives() {
            tokio::time::sleep(LOOK).await;
        }
    };
    if tokio::time::timeout(END, ended).await.is_err() {
        tracing::warn!(?pid, "volume export process did not exit in time; killing it");
        let _ = kill_process(pid, Signal::KILL);
    }
}

/// Starts a `qemu-nbd` that outlives this process; with `--fork` it has a socket when this returns.
async fn start(mut command: Command, log: &Path) -> Result<()> {
    let errors = fs::File::create(log).map_err(Error::internal)?;
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(errors).process_group(0);
    let status = tokio::time::timeout(START, command.status()).await;
    let status = status.map_err(|_| Error::Unavailable("Timed out starting qemu-nbd.".into()))?;
    let status = status.map_err(|error| Error::internal(format!("cannot run qemu-nbd: {error}")))?;
    let said = fs::read_to_string(log).unwrap_or_default();
    remove(log)?;
    if status.success() { Ok(()) } else { Err(Error::internal(format!("qemu-nbd: {}", said.trim()))) }
}

pub fn argument(name: &str, path: &Path) -> String {
    format!("--{name}={}", path.display())
}

pub fn remove(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Error::internal(error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
