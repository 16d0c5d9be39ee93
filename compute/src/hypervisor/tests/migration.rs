//! Epochs and both kinds of migration, on the test driver.

use std::fmt::Debug;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use kodiak_service::Result;

use super::super::Driver;
use super::super::disks::Files;
use super::contract::POWER_OFF;
use super::lab::Lab;
use super::peers::Fault;
use super::{MIB, guest};
use crate::model::guest::PowerState::{Migrated, Paused, Running, Shutdown, Suspended, Unknown};
use crate::model::guest::{BlankDisk, Command, Guest};
use crate::tunnel::Endpoint;

pub fn migrate(id: &str, to: &str) -> Command {
    Command::Migrate { id: id.into(), to: to.into(), timeout_seconds: 600 }
}

pub fn abort(id: &str) -> Command {
    Command::AbortMigration { id: id.into() }
}

pub fn fetch(from: &str) -> Command {
    Command::FetchDisks { from: from.into() }
}

pub fn at(epoch: i64, guest: &Guest) -> Guest {
    Guest { epoch, ..guest.clone() }
}

#[track_caller]
pub fn assert_fails<T: Debug>(result: Result<T>, expected: &str) {
    let error = result.unwrap_err();
    assert!(error.to_string().contains(expected), "{error:?}");
}

async fn pair() -> (Lab, Lab) {
    let (a, b) = (Lab::new(Driver::Test).await, Lab::new(Driver::Test).await);
    Lab::join(&a, &b);
    (a, b)
}

/// A guest that runs on the first host and is expected on the second.
async fn prepared() -> (Lab, Lab, Guest) {
    let ((a, b), guest) = (pair().await, guest());
    a.expect(&guest, Command::Start, Running).await;
    b.expect(&guest, Command::PrepareIncoming, Unknown).await;
    (a, b, guest)
}

fn files(lab: &Lab, guest: &Guest) -> Files {
    Files(lab.folder.join("servers").join(&*guest.id))
}

fn write(path: PathBuf, content: impl AsRef<[u8]>) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

fn qcow2_header(size: u64) -> Vec<u8> {
    let mut header = [&b"QFI\xfb\0\0\0\x03"[..], &[0; 16], &size.to_be_bytes()].concat();
    header.resize(512, 0);
    header
}

#[tokio::test]
async fn a_stale_epoch_is_refused_after_a_restart_and_a_destroy() {
    let (mut lab, guest) = (Lab::new(Driver::Test).await, guest());
    lab.expect(&at(5, &guest), Command::Start, Running).await;
    for command in [POWER_OFF, Command::Destroy, Command::ForceMigration, abort("m")] {
        assert_fails(lab.hypervisor.execute(&at(4, &guest), &command).await, "is stale");
    }
    assert_eq!(lab.state(&guest).await, Running);
    lab.expect(&at(6, &guest), Command::Destroy, Unknown).await;
    lab.reopen().await;
    assert_fails(lab.hypervisor.execute(&at(5, &guest), &Command::Start).await, "has seen 6");
    assert!(lab.hypervisor.power_states().await.unwrap().is_empty());
    lab.expect(&at(6, &guest), Command::Start, Running).await;
}

#[tokio::test]
async fn only_the_epochs_of_guests_destroyed_long_ago_are_forgotten() {
    let lab = Lab::new(Driver::Test).await;
    let [kept, recent, old] = [guest(), guest(), guest()];
    let path = |guest: &Guest| lab.folder.join("servers/epochs").join(&*guest.id);
    let age = |guest: &Guest| {
        let file = fs::File::open(path(guest)).unwrap();
        file.set_modified(SystemTime::now() - Duration::from_secs(8 * 24 * 3600)).unwrap();
    };
    for guest in [&kept, &recent, &old] {
        lab.expect(guest, Command::Prepare, Shutdown).await;
        age(guest);
    }
    lab.expect(&recent, Command::Destroy, Unknown).await;
    lab.expect(&old, Command::Destroy, Unknown).await;
    age(&old);
    lab.hypervisor.0.epochs.prune(&lab.hypervisor.0.records).await.unwrap();
    assert_eq!([&kept, &recent, &old].map(|guest| path(guest).exists()), [true, true, false]);
}

#[tokio::test]
async fn a_stopped_guest_is_copied_once() {
    let (a, b) = pair().await;
    let blank = BlankDisk { device: "vdb".into(), size: MIB, swap: false };
    let guest = Guest { blank_disks: vec![blank.clone()], ..guest() };
    a.expect(&guest, Command::Start, Running).await;
    let (from, to) = (files(&a, &guest), files(&b, &guest));
    write(from.root(&guest), qcow2_header(128 * MIB));
    write(from.blank(&guest, &blank), "ephemeral");
    write(from.nvram(), "variables");
    write(from.console_log(), "booted");
    assert_fails(b.hypervisor.execute(&guest, &fetch("a")).await, "is running");
    a.expect(&guest, Command::Suspend, Suspended).await;
    assert_fails(b.hypervisor.execute(&guest, &fetch("a")).await, "is suspended");
    assert_fails(b.hypervisor.execute(&guest, &Command::Start).await, "has not arrived");

    a.expect(&guest, POWER_OFF, Shutdown).await;
    b.expect(&guest, fetch("a"), Shutdown).await;
    assert_eq!(fs::read(to.root(&guest)).unwrap(), qcow2_header(128 * MIB));
    assert_eq!(fs::read(to.nvram()).unwrap(), b"variables");
    assert_eq!(b.hypervisor.console_log(&guest.id, None).await.unwrap(), "booted");
    assert_eq!(fs::read(to.blank(&guest, &blank)).unwrap(), b"ephemeral");

    b.expect(&guest, Command::Start, Running).await;
    write(to.blank(&guest, &blank), "newer");
    b.expect(&guest, fetch("a"), Running).await;
    assert_fails(b.hypervisor.execute(&at(2, &guest), &fetch("a")).await, "already has a copy");
    assert_eq!(fs::read(to.blank(&guest, &blank)).unwrap(), b"newer");
}

#[tokio::test]
async fn an_overlay_that_is_too_large_or_refers_to_a_file_is_refused() {
    let ((a, b), guest) = (pair().await, guest());
    a.expect(&guest, Command::Prepare, Shutdown).await;
    for (offset, problem) in
        [(0, "qcow2"), (15, "backing file"), (27, "larger"), (35, "encrypted"), (79, "data file")]
    {
        let mut header = qcow2_header(128 * MIB);
        header[offset] = 4;
        write(files(&a, &guest).root(&guest), header);
        assert_fails(b.hypervisor.execute(&guest, &fetch("a")).await, problem);
        assert_fails(b.hypervisor.execute(&guest, &Command::Start).await, "has not arrived");
    }
}

#[tokio::test]
async fn a_destroy_interrupts_a_copy() {
    let ((_a, b), guest) = (pair().await, guest());
    b.peers.inject(Fault::HoldAll);
    let command = fetch("a");
    let (fetched, ()) = tokio::join!(b.hypervisor.execute(&guest, &command), async {
        b.peers.held.notified().await;
        b.expect(&guest, Command::Destroy, Unknown).await;
    });
    assert_fails(fetched, "aborted");
    assert!(!files(&b, &guest).0.exists());
}

#[tokio::test]
async fn a_guest_continues_on_the_target_and_cannot_start_on_the_source() {
    let (mut a, b, guest) = prepared().await;
    write(files(&a, &guest).config_drive(), "drive");
    write(files(&a, &guest).console_log(), "booted");
    assert_fails(b.hypervisor.execute(&guest, &Command::Start).await, "has not arrived");
    a.expect(&guest, migrate("m", "b"), Migrated).await;
    assert_eq!(b.state(&guest).await, Running);
    assert_eq!(fs::read(files(&b, &guest).config_drive()).unwrap(), b"drive");
    assert_eq!(b.hypervisor.console_log(&guest.id, None).await.unwrap(), "booted");

    a.reopen().await;
    a.expect(&guest, abort("m"), Migrated).await;
    assert_fails(a.hypervisor.execute(&guest, &Command::Start).await, "has left");
    b.expect(&guest, Command::PrepareIncoming, Running).await;
    assert_eq!(b.hypervisor.execute(&guest, &Command::CancelIncoming).await.unwrap(), Migrated);
    b.expect(&at(2, &guest), Command::FinishIncoming, Running).await;
    a.expect(&at(2, &guest), Command::Destroy, Unknown).await;
}

#[tokio::test]
async fn a_paused_guest_stays_paused() {
    let (a, b, guest) = prepared().await;
    a.expect(&guest, Command::Pause, Paused).await;
    a.expect(&guest, migrate("m", "b"), Migrated).await;
    b.expect(&guest, Command::FinishIncoming, Paused).await;
}

#[tokio::test]
async fn the_control_plane_resumes_a_guest_whose_handover_was_lost() {
    let (a, b, guest) = prepared().await;
    a.peers.inject(Fault::LoseHandover);
    a.expect(&guest, migrate("m", "b"), Migrated).await;
    assert_eq!(b.state(&guest).await, Unknown);
    b.expect(&guest, Command::FinishIncoming, Running).await;
}

#[tokio::test]
async fn a_guest_whose_memory_was_lost_boots_on_the_source() {
    let (a, mut b, guest) = prepared().await;
    a.peers.inject(Fault::LoseHandover);
    a.expect(&guest, migrate("m", "b"), Migrated).await;
    b.reopen().await;
    assert_fails(b.hypervisor.execute(&guest, &Command::FinishIncoming).await, "does not have the memory");
    b.expect(&guest, Command::CancelIncoming, Unknown).await;
    a.expect(&at(2, &guest), Command::Start, Running).await;
}

#[tokio::test]
async fn an_aborted_migration_never_starts_again() {
    let (a, b, guest) = prepared().await;
    a.peers.inject(Fault::HoldAll);
    let command = migrate("m", "b");
    let (migrated, ()) = tokio::join!(a.hypervisor.execute(&guest, &command), async {
        a.peers.held.notified().await;
        a.expect(&guest, Command::ForceMigration, Running).await;
        a.expect(&guest, abort("m"), Running).await;
    });
    assert_fails(migrated, "aborted");
    let hasty = Command::Migrate { id: "hasty".into(), to: "b".into(), timeout_seconds: 0 };
    assert_fails(a.hypervisor.execute(&guest, &hasty).await, "did not finish within 0 seconds");

    a.peers.inject(Fault::None);
    a.expect(&guest, abort("early"), Running).await;
    assert_fails(a.hypervisor.execute(&guest, &migrate("early", "b")).await, "was aborted");
    b.expect(&guest, Command::CancelIncoming, Unknown).await;
    assert!(!files(&b, &guest).0.exists());
    assert_fails(a.hypervisor.execute(&guest, &migrate("late", "b")).await, "does not expect");
    assert_eq!(a.state(&guest).await, Running);
}

#[tokio::test]
async fn an_early_force_applies_to_every_attempt_of_its_migration_and_to_no_other() {
    let (a, b, guest) = prepared().await;
    a.expect(&guest, Command::ForceMigration, Running).await;
    a.peers.inject(Fault::HoldAll);
    let (command, later) = (migrate("m", "b"), at(guest.epoch + 1, &guest));
    for (guest, is_forced) in [(&guest, true), (&guest, true), (&later, false)] {
        let mut attempt = std::pin::pin!(a.hypervisor.execute(guest, &command));
        tokio::select! {
            result = &mut attempt => panic!("{result:?}"),
            () = a.peers.held.notified() => {}
        }
        assert_eq!(a.hypervisor.0.transfers.is_forced(&guest.id), is_forced);
    }
    let unknown = super::guest();
    assert_fails(b.hypervisor.execute(&unknown, &Command::ForceMigration).await, "not being live-migrated");
}

#[tokio::test]
async fn a_migration_whose_caller_left_can_be_repeated() {
    let (a, b, guest) = prepared().await;
    a.peers.inject(Fault::HoldAll);
    let command = migrate("m", "b");
    tokio::select! {
        result = a.hypervisor.execute(&guest, &command) => panic!("{result:?}"),
        () = a.peers.held.notified() => {}
    }
    a.expect(&guest, Command::SyncDevices, Running).await;
    a.peers.inject(Fault::None);
    a.expect(&guest, command, Migrated).await;
    assert_eq!(b.state(&guest).await, Running);
}

#[tokio::test]
async fn libvirt_and_qemu_are_unreachable_without_an_accepted_offer() {
    let (_a, b, guest) = prepared().await;
    for endpoint in [Endpoint::Libvirt, Endpoint::MigrationMemory, Endpoint::MigrationDisks] {
        assert_fails(b.hypervisor.accept(&endpoint(guest.id.clone())).await.map(drop), "does not expect");
    }
    assert_fails(b.hypervisor.accept(&Endpoint::Disks("..".into())).await.map(drop), "not a UUID");
}
