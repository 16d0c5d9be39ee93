//! Lets the QEMU of the system's libvirtd reach Kodiak's folders. It runs as a user of its own.
//!
//! libvirt hands each disk file to that user while the guest runs, but it changes no folder and no socket.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;
use std::process::Command;

use kodiak_service::{Error, Result};
use serde::Deserialize;
use tokio::sync::OnceCell;

use super::commands::Operation;
use super::error::{fault, from_host, from_io, run};
use super::{Driver, disks, image_server};

/// The group may open names that it knows, and list nothing.
const SEARCH: u32 = 0o710;
/// QEMU creates sockets of its own, and must not replace Kodiak's.
const SHARE: u32 = 0o1770;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct User {
    uid: u32,
    gid: u32,
}

/// Remembers QEMU's user.
#[derive(Default)]
pub struct Access(OnceCell<Option<User>>);

impl Operation<'_> {
    /// Opens the guest's folders and the shared sockets to QEMU's group, before QEMU starts.
    pub async fn admit_qemu(&self) -> Result<()> {
        let hypervisor = self.hypervisor;
        if !hypervisor.host.is_system() || !matches!(hypervisor.driver, Driver::Qemu | Driver::Kvm) {
            return Ok(());
        }
        let find = || async { qemu_user(&self.libvirt.capabilities().await?) };
        let Some(user) = *hypervisor.access.0.get_or_try_init(find).await? else { return Ok(()) };
        let socket = hypervisor.host.shared_socket(image_server::SOCKET).map_err(from_host)?.inside;
        self.on_files(move |files| {
            let shared = socket.parent().unwrap_or(&socket);
            grant(shared, user, SHARE)?;
            for folder in shared.parent().into_iter().chain(files.0.ancestors().take(2)) {
                grant(folder, user, SEARCH)?;
            }
            if disks::exists(&files.disks())? {
                grant(&files.disks(), user, SEARCH)?;
            }
            [shared, files.0.as_path()].into_iter().try_for_each(|folder| check_reach(folder, user))
        })
        .await
    }
}

fn grant(folder: &Path, user: User, mode: u32) -> Result<()> {
    chown(folder, None, Some(user.gid))
        .and_then(|()| fs::set_permissions(folder, Permissions::from_mode(mode)))
        .map_err(from_io("give QEMU's group access to", folder))
}

/// The folders above Kodiak's own are the operator's to open.
fn check_reach(folder: &Path, user: User) -> Result<()> {
    let mut command = Command::new("setpriv");
    command.args([format!("--reuid={}", user.uid), format!("--regid={}", user.gid)]);
    command.args(["--clear-groups", "test", "-x"]).arg(folder);
    run(&mut command).map_err(|_| {
        fault(format!(
            "QEMU's user {uid} cannot reach {}. Run `setfacl -m u:{uid}:x` on the private folders above it, or \
             move the folders of [host] and of the hypervisor to a place such as /var/lib.",
            folder.display(),
            uid = user.uid
        ))
    })
}

/// Reads the label of libvirt's `dac` security model, such as `+64055:+64055`.
fn qemu_user(capabilities: &str) -> Result<Option<User>> {
    #[derive(Deserialize)]
    struct Capabilities {
        host: Host,
    }
    #[derive(Deserialize)]
    struct Host {
        #[serde(default)]
        secmodel: Vec<Model>,
    }
    #[derive(Deserialize)]
    struct Model {
        model: String,
        #[serde(default)]
        baselabel: Vec<Label>,
    }
    #[derive(Deserialize)]
    struct Label {
        #[serde(rename = "$text")]
        text: String,
    }
    let capabilities: Capabilities = quick_xml::de::from_str(capabilities).map_err(Error::internal)?;
    let models = capabilities.host.secmodel.into_iter().filter(|model| model.model == "dac");
    let Some(label) = models.flat_map(|model| model.baselabel).next() else { return Ok(None) };
    let ids = label.text.split_once(':');
    let user = ids.and_then(|(uid, gid)| Some(User { uid: uid.parse().ok()?, gid: gid.parse().ok()? }));
    let unexpected = || fault(format!("libvirt names QEMU's user {:?}, which is not +UID:+GID.", label.text));
    user.map(Some).ok_or_else(unexpected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_user_comes_from_the_dac_model_only() {
        let host = |models: &str| format!("<capabilities><host><uuid>u</uuid>{models}</host></capabilities>");
        let none = "<secmodel><model>none</model><doi>0</doi></secmodel>";
        let dac = "<secmodel><model>dac</model><baselabel type='kvm'>+64055:+108</baselabel></secmodel>";
        assert_eq!(qemu_user(&host(none)).unwrap(), None);
        assert_eq!(qemu_user(&host(&[none, dac].concat())).unwrap(), Some(User { uid: 64055, gid: 108 }));
    }
}
