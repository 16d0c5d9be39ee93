//! What the configuration says about volumes.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use kodiak_service::serve::ServerSettings;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The section `[volume]`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// Where it is served. Default 127.0.0.1:8776.
    pub listen: SocketAddr,
    /// Where clients reach it, without `/v3`, if that is not the host that they ask for: behind a balancer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public_url: Option<String>,
    /// Name of this machine among those that keep volumes. Unique in a cluster, and never changed while it keeps any.
    /// Default `local`.
    pub host: String,
    /// Availability zone of this machine's back ends. Default `nova`, which is also that of Nova's machines.
    pub availability_zone: String,
    /// Folder of the sockets on which volumes are served; of images while they are converted, which need room there; and of what
    /// was just written to volumes in the object store, up to 128 MiB each (576 MiB for the busiest), whose flushes in a cloud of one machine are much quicker
    /// if it is on the disk of the database's file. A path of more than 65 characters gets a link in `/tmp`. Default `nbd`.
    pub exports: PathBuf,
    /// Where volumes are kept, by names that volume types can ask for as `volume_backend_name`. Default: `file`. What `kodiak up`
    /// finds for a new cloud is written down: volumes that are there do not change their place by a default.
    #[serde(rename = "backend")]
    pub backends: BTreeMap<String, BackendSettings>,
    /// Those who use volumes and name an initiator of iSCSI reach them by that. Default: everybody does by NBD.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub iscsi: Option<IscsiSettings>,
    /// Limits of the listener.
    pub server: ServerSettings,
    /// Rules in place of those in `volume/src/policy.toml`, by their names, in the language of oslo.policy.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub policy: BTreeMap<String, String>,
}

/// The `tgtd` of this machine.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IscsiSettings {
    /// Where others reach it, as `192.0.2.1:3260`.
    pub portal: String,
    /// The socket by which it is told what to do, if it was started with `TGT_IPC_SOCKET`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub control: Option<PathBuf>,
}

/// A back end.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, tag = "driver", rename_all = "lowercase")]
pub enum BackendSettings {
    /// Files in a folder.
    File {
        /// The folder. On XFS or btrfs snapshots cost nothing, and backups read only what has changed.
        folder: PathBuf,
    },
    /// Logical volumes of LVM. The process needs the rights to make them.
    Lvm {
        /// The volume group, which is there already.
        group: String,
        /// The thin pool in it, which is there too. Without one volumes are thick, and snapshots of them whole copies.
        #[serde(skip_serializing_if = "Option::is_none")]
        pool: Option<String>,
    },
    /// In the object store, with its replicas.
    Object {
        /// GiB that may be kept there, by all that has its chunks in the store. Default 10,240.
        #[serde(default = "capacity")]
        capacity: u64,
    },
    /// Files on a share of NFS, which is mounted if it is not yet.
    Nfs {
        /// `HOST:/PATH`.
        share: String,
        /// Where it is mounted.
        folder: PathBuf,
        /// With which options, as `vers=4.2,hard`. Default: those of the system.
        #[serde(skip_serializing_if = "Option::is_none")]
        options: Option<String>,
    },
    /// Images in a pool of Ceph's. The programs `rbd` and `ceph` have to be there, and QEMU's driver for it.
    Rbd {
        /// The pool, which is there already. This service needs one of its own.
        pool: String,
        /// Default `/etc/ceph/ceph.conf`.
        #[serde(default = "ceph_conf")]
        conf: PathBuf,
        /// The user, without `client.`. Default `admin`.
        #[serde(default = "ceph_user")]
        user: String,
    },
    /// Anything that a driver of OpenStack Cinder knows: `docs/reference/volume-backends.md`.
    Cinderlib {
        /// A Python that has PyPI's `cinderlib`, and what the driver needs.
        python: PathBuf,
        /// File of what `cinderlib` remembers. It is as precious as the volumes.
        state: PathBuf,
        /// The driver's options as in `cinder.conf`, `volume_driver` among them.
        options: DriverOptions,
    },
}

/// Options of a driver of Cinder's. There are passwords among them: only their names are shown.
#[derive(Clone, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DriverOptions(pub Map<String, Value>);

impl fmt::Debug for DriverOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

fn ceph_conf() -> PathBuf {
    "/etc/ceph/ceph.conf".into()
}

fn ceph_user() -> String {
    "admin".into()
}

fn capacity() -> u64 {
    10_240
}

impl Default for Settings {
    fn default() -> Settings {
        let file = BackendSettings::File { folder: "volumes".into() };
        Settings {
            listen: SocketAddr::from(([127, 0, 0, 1], 8776)),
            public_url: None,
            host: "local".into(),
            availability_zone: "nova".into(),
            exports: "nbd".into(),
            backends: [("file".into(), file)].into(),
            iscsi: None,
            server: ServerSettings::default(),
            policy: BTreeMap::new(),
        }
    }
}

impl Settings {
    /// Resolves relative paths against a folder. A program name without a slash is left to be found in `PATH`.
    pub fn place_in(&mut self, folder: &Path) {
        let backends = self.backends.values_mut().flat_map(BackendSettings::paths_mut);
        let control = self.iscsi.iter_mut().filter_map(|iscsi| iscsi.control.as_mut());
        for path in backends.chain(control).chain([&mut self.exports]) {
            *path = folder.join(&*path);
        }
    }
}

impl BackendSettings {
    fn paths_mut(&mut self) -> Vec<&mut PathBuf> {
        match self {
            BackendSettings::File { folder } | BackendSettings::Nfs { folder, .. } => vec![folder],
            BackendSettings::Rbd { conf, .. } => vec![conf],
            BackendSettings::Cinderlib { python, state, .. } => {
                let is_path = python.as_os_str().as_encoded_bytes().contains(&b'/');
                if is_path { vec![python, state] } else { vec![state] }
            }
            BackendSettings::Lvm { .. } | BackendSettings::Object { .. } => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn relative_paths_are_resolved_but_a_program_name_is_not() {
        let cinderlib =
            |python| json!({ "driver": "cinderlib", "python": python, "state": "s", "options": {} });
        let given = json!({
            "iscsi": { "portal": "192.0.2.1:3260", "control": "run/tgtd" },
            "backend": {
                "ceph": { "driver": "rbd", "pool": "p", "conf": "ceph.conf" },
                "default": { "driver": "rbd", "pool": "p" },
                "venv": cinderlib("venv/bin/python"),
                "beside": cinderlib("./python"),
                "bare": cinderlib("python3"),
            },
        });
        let mut settings: Settings = serde_json::from_value(given).unwrap();
        settings.place_in(Path::new("/srv"));
        let resolved = serde_json::to_value(settings).unwrap();
        for (key, path) in [
            ("/exports", "/srv/nbd"),
            ("/iscsi/control", "/srv/run/tgtd"),
            ("/backend/ceph/conf", "/srv/ceph.conf"),
            ("/backend/default/conf", "/etc/ceph/ceph.conf"),
            ("/backend/venv/python", "/srv/venv/bin/python"),
            ("/backend/beside/python", "/srv/./python"),
            ("/backend/bare/python", "python3"),
            ("/backend/bare/state", "/srv/s"),
        ] {
            assert_eq!(resolved.pointer(key).unwrap(), path, "{key}");
        }
    }
}
