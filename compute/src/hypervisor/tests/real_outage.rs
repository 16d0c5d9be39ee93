//! The hypervisor while its libvirtd is down.

use std::time::Duration;

use kodiak_service::Error;
use kodiak_service::testing::until;
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::timeout;

use super::super::Driver;
use super::lab::Lab;
use crate::agent::order::Machine;

fn signal_libvirtd(lab: &Lab, signal: Signal) {
    let record = std::fs::read_to_string(lab.folder.join("host/pids/libvirtd")).unwrap();
    let pid = record.split_whitespace().next().unwrap().parse().unwrap();
    kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QEMU and OVN"]
async fn a_dead_libvirtd_allows_a_start_but_delays_heartbeats_and_shutdown() {
    let mut lab = Lab::new(Driver::Qemu).await;
    lab.host.start().await.unwrap();
    lab.halt().await;
    signal_libvirtd(&lab, Signal::KILL);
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

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QEMU and OVN"]
async fn a_libvirtd_that_hangs_stops_the_heartbeats_until_it_continues() {
    let lab = Lab::new(Driver::Qemu).await;
    lab.host.start().await.unwrap();
    until(async || lab.hypervisor.inventory().await.is_ok(), |is_up| *is_up).await;

    signal_libvirtd(&lab, Signal::STOP);
    let heartbeats = [lab.hypervisor.inventory().await, lab.hypervisor.inventory().await];
    let at_start = lab.hypervisor.initial_inventory().await;
    signal_libvirtd(&lab, Signal::CONT);
    assert!(matches!(heartbeats[1], Err(Error::Unavailable(_))), "{heartbeats:?}");
    at_start.unwrap();

    until(async || lab.hypervisor.inventory().await.is_ok(), |is_up| *is_up).await;
    lab.end().await;
}
