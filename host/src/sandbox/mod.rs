//! Confines each QEMU of the private libvirtd to its own guest's files.
//!
//! QEMU runs in user, mount and network namespaces of its own, without capabilities. Its read-only root has the
//! system's programs, the guest's disks, and what [`Sandbox::expose`] adds while it runs. Files are mounted one by one,
//! so that QEMU cannot leave a symbolic link where Kodiak would follow it. Its only writable folder is `/run/shared`.
//!
//! | In `live/guests/ID` | Contents |
//! | --- | --- |
//! | `root` | A tmpfs that becomes QEMU's root. Later mounts in it propagate to QEMU. |
//! | `sockets` | QEMU's `/run/shared`: its own sockets, and hard links to Kodiak's |
//! | `files`, `cgroup` | The input of `qemu.sh` |
//! | `exposed` | The exposed paths, by group |

mod cgroup;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use tokio::net::UnixStream;

use crate::Host;
use crate::daemons::Daemon;
use crate::error::{Context, Error, Result};
use crate::folder::{Folder, MOUNT_POINT};
use crate::process::{self, Process};
use crate::settings::is_plain_name;

const GUESTS: &str = "live/guests";
const SHARED: &str = "/run/shared";
/// The file in a sandbox's root that has its label.
const LABEL: &str = "kodiak-sandbox";

/// Mounts the wrapper `$1` over QEMU, where libvirt's definitions and its AppArmor profile expect a program. An
/// upgrade of QEMU's package removes the mount, so this runs before each start.
const INSTALL: &str = r#"
    tools=/run/live/sandbox
    qemu=$(readlink -f "$(command -v qemu-system-x86_64)")
    if [ ! -d $tools/bin ]; then
        mkdir -p $tools
        mount -n -t tmpfs -o mode=700 kodiak $tools
        mkdir $tools/bin
    fi
    [ -e "$tools/bin/${qemu##*/}" ] || mount -n --rbind "${qemu%/*}" $tools/bin
    if [ "$qemu" -ef $tools/wrapper ]; then
        ! printf %s "$1" | cmp -s - $tools/wrapper || exit 0
        umount -nl "$qemu"
    fi
    printf %s "$qemu" > $tools/path
    rm -f $tools/wrapper
    printf %s "$1" > $tools/wrapper
    chmod 700 $tools/wrapper
    exec mount -n --bind $tools/wrapper "$qemu""#;
const CREATE_ROOT: &str = r#"
    [ -e "$1/$2" ] || mount -n -t tmpfs -o mode=700,size=1m --make-shared kodiak "$1"
    printf %s "$3" > "$1/$2""#;
const REMOVE_ROOT: &str = r#"[ ! -e "$1/$2" ] || umount -nl "$1""#;
/// Makes `$2` the same file as `$1`, or removes it if `$1` is empty.
const MOUNT: &str = r#"
    if [ -e "$2" ]; then umount -ncl "$2" 2> /dev/null || true; rm "$2"; fi
    [ -n "$1" ] || exit 0
    mkdir -p "${2%/*}"
    : > "$2"
    exec mount -nc --bind "$1" "$2""#;

type Exposed = BTreeMap<String, BTreeSet<PathBuf>>;

/// What one guest's QEMU can reach. In system mode libvirt confines QEMU, and only the sockets are used.
#[derive(Clone, Debug)]
pub struct Sandbox {
    host: Host,
    guest: String,
}

impl Host {
    /// The sandbox for the domain of this name. It creates nothing.
    pub fn sandbox(&self, guest: &str) -> Result<Sandbox> {
        if !is_plain_name(guest) {
            return Err(Error::Settings(format!("{guest:?} is not the name of a guest")));
        }
        Ok(Sandbox { host: self.clone(), guest: guest.into() })
    }

    /// The label of the sandbox in which a process runs, or `None` if it runs in none.
    pub fn sandbox_label(&self, pid: i32) -> io::Result<Option<String>> {
        if self.is_system() {
            return Ok(None);
        }
        // Opening the root first tells a process without a label from one that has exited.
        let root = File::open(format!("/proc/{pid}/root"))?;
        match fs::read_to_string(format!("/proc/self/fd/{}/{LABEL}", root.as_raw_fd())) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            label => label.map(Some),
        }
    }

    /// Exposes again the sockets that a restarted server has replaced. It is cheap if there are none.
    pub async fn refresh_sandboxes(&self) -> Result<()> {
        let mut result = Ok(());
        for guest in guests(self.folder()) {
            let sandbox = self.sandbox(&guest)?;
            if sandbox.stale(&sandbox.exposed()?)?.is_empty() {
                continue;
            }
            let _lock = self.folder().lock().await?;
            result = result.and(sandbox.refresh(&sandbox.exposed()?).await);
        }
        result
    }

    /// Needs the lock.
    pub(crate) async fn install_sandbox(&self) -> Result<()> {
        let wrapper = include_str!("qemu.sh");
        self.namespace()?.script("installing QEMU's sandbox", INSTALL, &[wrapper]).await.map(drop)
    }
}

impl Sandbox {
    /// Prepares the sandbox for a QEMU that is about to start. It gets those of `files` that exist by then.
    pub async fn create(&self, files: &[PathBuf], label: &str) -> Result<()> {
        if self.host.is_system() {
            return Ok(());
        }
        let folder = self.host.folder();
        let _lock = folder.lock().await?;
        self.host.install_sandbox().await?;
        folder.remove(&self.path("sockets"))?;
        ["root", "sockets"].into_iter().try_for_each(|name| folder.create(&self.path(name)))?;
        let list: String = files.iter().map(|file| format!("{}\n", file.display())).collect();
        folder.write(&self.path("files"), &list)?;
        let libvirtd = Daemon::Libvirtd.process(folder).ok_or(Error::NotRunning)?;
        let cgroup = cgroup::create(libvirtd, &self.guest).unwrap_or_else(|error| {
            tracing::debug!(guest = self.guest, %error, "failed to create a cgroup for QEMU");
            PathBuf::new()
        });
        folder.write(&self.path("cgroup"), &cgroup.to_string_lossy())?;
        let namespace = self.host.namespace()?;
        namespace.script("creating QEMU's sandbox", CREATE_ROOT, &[&self.root(), LABEL, label]).await?;
        self.refresh(&self.exposed()?).await
    }

    /// Replaces one group of the files and sockets that QEMU can open. The paths are QEMU's.
    ///
    /// It does nothing for a QEMU that an earlier release started without a sandbox.
    pub async fn expose(&self, group: &str, paths: impl IntoIterator<Item = PathBuf>) -> Result<()> {
        let folder = self.host.folder();
        if !folder.join(self.path("sockets")).exists() {
            return Ok(());
        }
        let _lock = folder.lock().await?;
        let mut exposed = self.exposed()?;
        let before = exposed.insert(group.into(), paths.into_iter().collect()).unwrap_or_default();
        for path in before.iter().filter(|path| !exposed.values().any(|paths| paths.contains(*path))) {
            match path.strip_prefix(SHARED) {
                Ok(name) => self.unlink(&self.path("sockets"), name)?,
                Err(_) => self.mount(Path::new(""), path).await?,
            }
        }
        let text = serde_json::to_string(&exposed).context("list the exposed files")?;
        folder.replace(&self.path("exposed"), &text)?;
        self.refresh(&exposed).await
    }

    /// Connects to a [shared socket](Host::shared_socket) on which QEMU listens.
    pub async fn connect(&self, name: &str) -> io::Result<UnixStream> {
        let open = |subfolder: &str| {
            let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            rustix::fs::open(self.host.folder().join(subfolder).join(name), flags, Mode::empty())
        };
        let socket = File::from(open(&self.path("sockets")).or_else(|_| open("shared"))?);
        if !socket.metadata()?.file_type().is_socket() {
            return Err(io::Error::other("it is not a socket"));
        }
        UnixStream::connect(format!("/proc/self/fd/{}", socket.as_raw_fd())).await
    }

    /// Removes a shared socket, whether QEMU or Kodiak created it.
    pub fn remove_socket(&self, name: &str) -> Result<()> {
        [&self.path("sockets"), "shared"]
            .into_iter()
            .try_for_each(|folder| self.unlink(folder, name.as_ref()))
    }

    /// Removes the sandbox of a QEMU that has ended.
    pub async fn remove(&self) -> Result<()> {
        let folder = self.host.folder();
        if !folder.join(self.path("")).exists() {
            return Ok(());
        }
        let _lock = folder.lock().await?;
        self.host.namespace()?.script("removing QEMU's sandbox", REMOVE_ROOT, &[&self.root(), LABEL]).await?;
        remove_cgroup(folder, &self.guest);
        folder.remove(&self.path(""))
    }

    /// Relative to the host's folder.
    fn path(&self, name: &str) -> String {
        format!("{GUESTS}/{}/{name}", self.guest)
    }

    /// As the daemons see it.
    fn root(&self) -> String {
        format!("{MOUNT_POINT}/{}", self.path("root"))
    }

    fn exposed(&self) -> Result<Exposed> {
        let text = self.host.folder().read(&self.path("exposed"))?;
        text.map_or(Ok(Exposed::new()), |text| serde_json::from_str(&text).context("read the exposed files"))
    }

    /// The exposed paths for which QEMU would open another file, none, or a mounted one that has been removed.
    fn stale<'a>(&self, exposed: &'a Exposed) -> Result<BTreeSet<&'a PathBuf>> {
        let (folder, pid) = (self.host.folder(), self.host.namespace()?.member.pid);
        let is_stale = |path: &&PathBuf| {
            let (source, target) = match path.strip_prefix(SHARED) {
                Ok(name) => (folder.join("shared").join(name), folder.join(self.path("sockets")).join(name)),
                Err(_) => (path.into(), format!("/proc/{pid}/root{}{}", self.root(), path.display()).into()),
            };
            let source = identity(&source);
            source != identity(&target) && (source.is_some() || !path.starts_with(SHARED))
        };
        Ok(exposed.values().flatten().filter(is_stale).collect())
    }

    /// Needs the lock.
    async fn refresh(&self, exposed: &Exposed) -> Result<()> {
        let (folder, sockets) = (self.host.folder(), self.path("sockets"));
        for path in self.stale(exposed)? {
            let Ok(name) = path.strip_prefix(SHARED) else {
                self.mount(if path.exists() { path } else { Path::new("") }, path).await?;
                continue;
            };
            // Unlike mount(2), link(2) follows no symbolic link that QEMU has put there.
            self.unlink(&sockets, name)?;
            let linked = fs::hard_link(folder.join("shared").join(name), folder.join(&sockets).join(name));
            linked.context(format!("link {} into QEMU's sandbox", name.display()))?;
        }
        Ok(())
    }

    async fn mount(&self, source: &Path, target: &Path) -> Result<()> {
        let mut command = self.host.namespace()?.command("sh");
        command.args(["-ec", MOUNT, "sh"]).arg(source).arg(format!("{}{}", self.root(), target.display()));
        process::run("changing QEMU's sandbox", &mut command).await.map(drop)
    }

    fn unlink(&self, subfolder: &str, name: &Path) -> Result<()> {
        let path = self.host.folder().join(subfolder).join(name);
        match fs::remove_file(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.context(format!("remove {}", path.display())),
        }
    }
}

fn identity(path: &Path) -> Option<(u64, u64)> {
    fs::metadata(path).ok().map(|found| (found.dev(), found.ino()))
}

fn guests(folder: &Folder) -> Vec<String> {
    let entries = fs::read_dir(folder.join(GUESTS)).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

fn remove_cgroup(folder: &Folder, guest: &str) {
    if let Ok(Some(path)) = folder.read(&format!("{GUESTS}/{guest}/cgroup")) {
        // An empty cgroup that stays does no harm.
        let _ = fs::remove_dir(path);
    }
}

/// Removes the cgroups of all guests, which have ended.
pub(crate) fn remove_cgroups(folder: &Folder) {
    guests(folder).iter().for_each(|guest| remove_cgroup(folder, guest));
}

/// Whether a process runs in one of this host's sandboxes.
pub(crate) fn contains(folder: &Folder, process: Process) -> bool {
    let Some(sockets) = identity(format!("/proc/{}/root{SHARED}", process.pid).as_ref()) else {
        return false;
    };
    guests(folder)
        .iter()
        .any(|guest| identity(&folder.join(GUESTS).join(guest).join("sockets")) == Some(sockets))
}
