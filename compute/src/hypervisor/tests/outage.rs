//! The hypervisor after its libvirtd has gone, without real daemons.

use std::sync::Arc;

use kodiak_service::Error;

use super::super::Driver;
use super::super::libvirt::Libvirt;
use super::lab::Lab;

#[tokio::test(flavor = "multi_thread")]
async fn heartbeats_end_when_a_libvirtd_that_has_responded_goes_away() {
    let mut lab = Lab::new(Driver::Test).await;
    assert!(lab.hypervisor.inventory().await.unwrap().hypervisor_version > 0);
    lab.halt().await;

    let socket = lab.root().join("no-libvirtd");
    let gone = Libvirt::new(format!("qemu+unix:///system?socket={}", socket.display())).unwrap();
    Arc::get_mut(&mut lab.hypervisor.0).unwrap().libvirt = gone;

    assert!(matches!(lab.hypervisor.inventory().await, Err(Error::Unavailable(_))));
}
