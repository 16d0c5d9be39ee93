//! The daemons: how each one starts, and how to tell that it is ready.

use std::fs::{self, File};
use std::time::{Duration, Instant};

use tokio::net::UnixStream;
use tokio::process::Command;

use crate::error::{Context, Error, Result};
use crate::firewall::{UPLINK_CIDR, UPLINK_DEVICE};
use crate::folder::{Folder, MOUNT_POINT};
use crate::process::{self, POLL, Process, WRITE_RECORD};
use crate::tunnel::{API_SOCKET, TUNNEL_DEVICE};
use crate::{Datapath, Host, sandbox};

pub(crate) const NORTHBOUND_SOCKET: &str = "live/nb.sock";
pub(crate) const LIBVIRT_SOCKET: &str = "live/libvirt/libvirt-sock";
pub(crate) const OVS_SCHEMA: &str = "/usr/share/openvswitch/vswitch.ovsschema";
pub(crate) const NORTHBOUND_SCHEMA: &str = "/usr/share/ovn/ovn-nb.ovsschema";
const SOUTHBOUND_SCHEMA: &str = "/usr/share/ovn/ovn-sb.ovsschema";
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// A longer log is renamed to `NAME.log.1` and started again.
const MAX_LOG_BYTES: u64 = 8 << 20;

/// Creates or upgrades the database `$1` with the schema `$2`, and serves it on the socket `$3` with any further
/// arguments.
const DATABASE: &str = r#"
    if [ ! -s "$1" ]; then rm -f "$1" "$1.new"; ovsdb-tool create "$1.new" "$2"; mv "$1.new" "$1"; fi
    if [ "$(ovsdb-tool needs-conversion "$1" "$2")" = yes ]; then ovsdb-tool convert "$1" "$2"; fi
    file=$1 socket=$3; shift 3
    exec ovsdb-server "$file" --remote="punix:$socket" "$@" -vsyslog:off -vconsole:warn"#;
/// As any user but root, libvirt runs in session mode and keeps to the XDG folders. The nested user namespace also
/// leaves libvirt and QEMU without capabilities over the host's network.
const UNPRIVILEGED: &str = r#"exec unshare --user --map-user=1 --map-group=1 "$@""#;
/// The sandbox of slirp4netns unmounts everything in a copy of the mount namespace. For root, that would propagate to
/// the machine's shared mounts. For other users the copy is in a user namespace, from which nothing propagates.
const SLIRP: &str = r#"
    if [ "$(id -u)" = 0 ]; then exec unshare --mount --propagation=private slirp4netns "$@"; fi
    exec slirp4netns "$@""#;
const HOLD: &str = "exec sleep infinity";
const OPEN_VSWITCH: &str = r#"exec "$@" -vsyslog:off -vconsole:warn"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Daemon {
    /// Does nothing but keep the namespaces alive.
    Holder,
    SwitchDatabase,
    Northbound,
    Southbound,
    Virtlogd,
    Libvirtd,
    Northd,
    Switch,
    Controller,
    /// Carries tunnel packets to other hosts.
    Tunnel,
    Uplink,
}

impl Daemon {
    /// In the order in which they start.
    pub const ALL: [Daemon; 11] = [
        Daemon::Holder,
        Daemon::SwitchDatabase,
        Daemon::Northbound,
        Daemon::Southbound,
        Daemon::Virtlogd,
        Daemon::Libvirtd,
        Daemon::Northd,
        Daemon::Switch,
        Daemon::Controller,
        Daemon::Tunnel,
        Daemon::Uplink,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Daemon::Holder => "namespace",
            Daemon::SwitchDatabase => "ovsdb-switch",
            Daemon::Northbound => "ovsdb-northbound",
            Daemon::Southbound => "ovsdb-southbound",
            Daemon::Virtlogd => "virtlogd",
            Daemon::Libvirtd => "libvirtd",
            Daemon::Northd => "ovn-northd",
            Daemon::Switch => "ovs-vswitchd",
            Daemon::Controller => "ovn-controller",
            Daemon::Tunnel => "slirp4netns-tunnel",
            Daemon::Uplink => "slirp4netns",
        }
    }

    /// Whether the namespaces can be entered through this daemon.
    pub fn is_member(self) -> bool {
        !matches!(
            self,
            Daemon::Virtlogd | Daemon::Libvirtd | Daemon::Controller | Daemon::Tunnel | Daemon::Uplink
        )
    }

    pub fn process(self, folder: &Folder) -> Option<Process> {
        Process::recorded(&folder.join("pids").join(self.name()))
    }

    /// The socket that accepts connections once the daemon is ready.
    fn socket(self) -> Option<&'static str> {
        match self {
            Daemon::SwitchDatabase => Some("live/db.sock"),
            Daemon::Northbound => Some(NORTHBOUND_SOCKET),
            Daemon::Southbound => Some("live/sb.sock"),
            Daemon::Virtlogd => Some("live/libvirt/virtlogd-sock"),
            Daemon::Libvirtd => Some(LIBVIRT_SOCKET),
            Daemon::Tunnel => Some(API_SOCKET),
            _ => None,
        }
    }

    /// A shell script that ends by executing the daemon, and its arguments.
    fn script(self, host: &Host) -> (&'static str, &'static [&'static str]) {
        match self {
            Daemon::Holder => (HOLD, &[]),
            Daemon::SwitchDatabase => (DATABASE, &["/run/live/conf.db", OVS_SCHEMA, "/run/live/db.sock"]),
            Daemon::Northbound => (DATABASE, &["/run/state/nb.db", NORTHBOUND_SCHEMA, "/run/live/nb.sock"]),
            // Other hosts keep their flows while this one is down, so the tunnel keys in them must keep their meaning.
            Daemon::Southbound if host.serves_southbound() => {
                (DATABASE, &["/run/state/sb.db", SOUTHBOUND_SCHEMA, "/run/live/sb.sock"])
            }
            Daemon::Southbound => (DATABASE, &["/run/live/sb.db", SOUTHBOUND_SCHEMA, "/run/live/sb.sock"]),
            Daemon::Virtlogd => (UNPRIVILEGED, &["virtlogd"]),
            Daemon::Libvirtd => (UNPRIVILEGED, &["libvirtd"]),
            Daemon::Northd => (
                OPEN_VSWITCH,
                &["ovn-northd", "--ovnnb-db=unix:/run/live/nb.sock", "--ovnsb-db=unix:/run/live/sb.sock"],
            ),
            Daemon::Switch if host.datapath() == Datapath::System => {
                (OPEN_VSWITCH, &["ovs-vswitchd", "--pidfile"])
            }
            Daemon::Switch => (OPEN_VSWITCH, &["ovs-vswitchd", "--disable-system", "--pidfile"]),
            Daemon::Controller => (OPEN_VSWITCH, &["ovn-controller"]),
            Daemon::Tunnel | Daemon::Uplink => (SLIRP, &[]),
        }
    }

    /// Starts the daemon for a running namespace, and waits until it is ready.
    pub async fn start(self, host: &Host) -> Result<()> {
        let (folder, namespace) = (host.folder(), host.namespace()?);
        let (script, fixed) = self.script(host);
        let arguments = host.arguments(self);
        folder.write(&self.arguments_file(), &arguments.join("\n"))?;
        // These daemons' sockets belong to the machine's network.
        let is_outside = match self {
            Daemon::Tunnel | Daemon::Uplink => true,
            Daemon::Controller => host.is_system() || host.settings().ovn.is_some(),
            _ => false,
        };
        let (mut command, records) = match is_outside {
            true => (process::command("setsid"), folder.join("pids")),
            false => (namespace.command("setsid"), format!("{MOUNT_POINT}/pids").into()),
        };
        command.args(["sh", "-ec", &format!("{WRITE_RECORD}\n{script}")]);
        command.arg(records.join(self.name())).args(fixed).args(arguments);
        let (live, pid) = (folder.join("live"), namespace.member.pid.to_string());
        let confined = ["--disable-host-loopback", "--enable-sandbox", "--enable-seccomp"];
        match self {
            Daemon::Uplink => {
                command.args(confined).args(["--configure", "--cidr", UPLINK_CIDR, &pid, UPLINK_DEVICE])
            }
            Daemon::Tunnel => command.args(confined).args([pid.as_str(), TUNNEL_DEVICE]).current_dir(live),
            Daemon::Controller if is_outside => command
                .env("OVS_RUNDIR", namespace.system_switch.as_ref().unwrap_or(&live))
                .env("OVN_RUNDIR", &live),
            _ => &mut command,
        };
        self.spawn(folder, command).await
    }

    /// Whether the running daemon was started with other arguments than the settings now ask for.
    pub fn is_outdated(self, host: &Host) -> Result<bool> {
        Ok(host.folder().read(&self.arguments_file())?.unwrap_or_default() != host.arguments(self).join("\n"))
    }

    fn arguments_file(self) -> String {
        format!("live/{}.arguments", self.name())
    }

    async fn spawn(self, folder: &Folder, mut command: Command) -> Result<()> {
        let name = self.name();
        let log_path = folder.join(format!("log/{name}.log"));
        let open_log = || File::options().create(true).append(true).open(&log_path);
        command.stdout(open_log().context(format!("open {}", log_path.display()))?);
        command.stderr(open_log().context(format!("open {}", log_path.display()))?);
        // Tokio reaps the child after its handle is dropped.
        let mut child = command.spawn().context(format!("start {name}"))?;
        let deadline = Instant::now() + START_TIMEOUT;
        while !self.is_ready(folder).await {
            let exited = child.try_wait().context(format!("wait for {name}"))?;
            if exited.is_some() || Instant::now() > deadline {
                let _ = child.kill().await;
                let log = fs::read_to_string(&log_path).unwrap_or_default();
                let last_line = log.lines().last().unwrap_or("no output");
                return Err(Error::program(name, format!("{last_line} (see {})", log_path.display())));
            }
            tokio::time::sleep(POLL).await;
        }
        tracing::info!(daemon = name, pid = child.id(), "started a host daemon");
        Ok(())
    }

    async fn is_ready(self, folder: &Folder) -> bool {
        self.process(folder).is_some()
            && match self.socket() {
                Some(socket) => UnixStream::connect(folder.socket(socket)).await.is_ok(),
                None => true,
            }
    }

    /// Bounds the daemon's log. The daemon appends to it, so it can be truncated in place.
    pub fn rotate_log(self, folder: &Folder) -> Result<()> {
        let path = folder.join(format!("log/{}.log", self.name()));
        if fs::metadata(&path).is_ok_and(|log| log.len() > MAX_LOG_BYTES) {
            let rotated = fs::copy(&path, path.with_extension("log.1")).and_then(|_| File::create(&path));
            rotated.context(format!("rotate {}", path.display()))?;
        }
        Ok(())
    }
}

/// Creates new namespaces with a holder in them. The holder writes its record only once it is inside.
pub(crate) async fn create_namespace(folder: &Folder) -> Result<()> {
    let script = format!("mount -n --bind \"$1\" {MOUNT_POINT}\n{WRITE_RECORD}\n{HOLD}");
    let mut command = process::command("setsid");
    command.args(["unshare", "--user", "--map-root-user", "--net", "--mount", "--propagation=slave"]);
    command.args(["sh", "-ec", &script, &format!("{MOUNT_POINT}/pids/{}", Daemon::Holder.name())]);
    command.arg(folder.root());
    Daemon::Holder.spawn(folder, command).await
}

/// Writes the configuration files of libvirt's daemons.
pub(crate) fn configure_libvirt(folder: &Folder) -> Result<()> {
    folder.create("state/libvirt")?;
    folder.write("state/libvirt/libvirtd.conf", "log_outputs = \"3:stderr\"\nmax_client_requests = 20\n")?;
    folder.write(
        "state/libvirt/virtlogd.conf",
        "log_outputs = \"3:stderr\"\nmax_size = 1048576\nmax_backups = 1\n",
    )?;
    let qemu =
        "security_driver = \"none\"\nstdio_handler = \"logd\"\ncgroup_controllers = []\nmax_core = 0\n";
    folder.write("state/libvirt/qemu.conf", qemu)
}

/// The QEMU processes of this host's guests.
pub(crate) fn guests(folder: &Folder) -> Vec<Process> {
    use std::os::unix::fs::MetadataExt;
    let identity =
        |path| fs::metadata::<std::path::PathBuf>(path).ok().map(|found| (found.dev(), found.ino()));
    let Some(root) = identity(folder.root().into()) else { return Vec::new() };
    let files = fs::read_dir(folder.join("live/libvirt/qemu/run")).into_iter().flatten().flatten();
    files
        .filter(|file| file.path().extension().is_some_and(|extension| extension == "pid"))
        // This file is libvirtd's own.
        .filter(|file| file.file_name() != "driver.pid")
        .filter_map(|file| Process::find(fs::read_to_string(file.path()).ok()?.trim().parse().ok()?))
        // libvirt's pid files hold a bare pid. Only this host's processes have its folder, or a part of it, mounted.
        .filter(|process| {
            sandbox::contains(folder, *process)
                || identity(format!("/proc/{}/root{MOUNT_POINT}", process.pid).into()) == Some(root)
        })
        .collect()
}
