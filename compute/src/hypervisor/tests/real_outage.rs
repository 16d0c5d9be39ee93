//! The hypervisor while its libvirtd is down.

use std::time::Duration;

use kodiak_service::Error;
use kodiak_service::testing::until;
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::timeout;

use super::super::Driver;
use super::lab::Lab;
use crate::agent::order::Machine;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QEMU and OVN"]
async fn a_dead_libvirtd_allows_a_start_but_delays_heartbeats_and_shutdown() {
    let mut lab = Lab::new(Driver::Qemu).await;
    lab.host.start().await.unwrap();
    lab.halt().await;
    let record = std::fs::read_to_string(lab.folder.join("host/pids/libvirtd")).unwrap();
    let pid = record.split_whitespace().next().unwrap().parse().unwrap();
    kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap();
    let hypervisor = lab.hypervisor.clone();
    until(async || hypervisor.power_states().await.is_err(), |is_down| *is_down).await;

    assert_eq!(hypervisor.initial_inventory().await.unwrap().hypervisor_version, 0);
    assert!(matches!(hypervisor.inventory().await, Err(Error::Unavailable(_))));
    let machine = Machine::new(hypervisor.clone(), lab.peers.clone());
    let mut shutdown = Box::pin(machine.shut_down_guests());
    assert!(timeout(Duration::from_secs(1), &mut shutdown).await.is_err(), "it must wait for libvirtd");

    lab.host.start().await.unwrap();
    shutdown.await.unwrap();
    assert!(hypervisor.inventory().await.unwrap().hypervisor_version > 0);
    lab.end().await;
}
