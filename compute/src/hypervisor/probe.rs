//! Proves that a host can start a guest, by starting one.

use kodiak_host::Host;
use kodiak_service::Result;

use super::error::from_host;
use super::libvirt::Libvirt;
use super::xml::element;
use super::{Driver, libvirt_mode, uri_path};

/// Starts the host's daemons, and a paused QEMU without disks in a sandbox. Other drivers than KVM and QEMU pass.
pub async fn probe_guest(host: &Host, driver: Driver) -> Result<()> {
    let kind = match driver {
        Driver::Kvm => "kvm",
        Driver::Qemu => "qemu",
        Driver::Test | Driver::Xen => return Ok(()),
    };
    let uri = format!("qemu+unix:///{}?socket={}", libvirt_mode(host), uri_path(&host.libvirt_socket()));
    let libvirt = Libvirt::new(uri)?;
    host.start().await.map_err(from_host)?;
    let name = format!("kodiak-probe-{}", uuid::Uuid::new_v4().simple());
    let domain = element("domain")
        .with("type", kind)
        .child(element("name").text(&name))
        .child(element("memory").with("unit", "MiB").text(32))
        .child(element("os").child(element("type").with("arch", "x86_64").text("hvm")));
    let sandbox = host.sandbox(&name).map_err(from_host)?;
    sandbox.create(&[], "").await.map_err(from_host)?;
    let started = async { libvirt.connect().await?.try_domain(domain.to_string()).await }.await;
    for log in host.domain_logs(&name) {
        let _ = std::fs::remove_file(log);
    }
    started.and(sandbox.remove().await.map_err(from_host))
}
