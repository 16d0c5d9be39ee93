//! What every driver does, whether or not the guest has an operating system that responds.

use kodiak_service::Error;

use super::super::Driver;
use super::guest;
use super::lab::Lab;
use crate::model::guest::PowerState::{Paused, Running, Shutdown, Suspended, Unknown};
use crate::model::guest::{Capability, Command, Guest};

pub const POWER_OFF: Command = Command::Stop { timeout_seconds: 0 };

async fn commands_can_be_repeated(lab: &Lab) {
    let network = lab.network().await;
    let guest = Guest { nics: vec![lab.port(&network, 10).await], ..guest() };
    let inventory = lab.hypervisor.inventory().await.unwrap();
    let snapshot = |name: &str| Command::Snapshot { image: name.into() };
    for (command, state) in [
        (POWER_OFF, Unknown),
        (Command::SyncDevices, Unknown),
        (Command::Prepare, Shutdown),
        (Command::Start, Running),
        (Command::SyncDevices, Running),
        (snapshot("on"), Running),
        (Command::Pause, Paused),
        (Command::Start, Running),
        (Command::Suspend, Suspended),
        (Command::SyncDevices, Suspended),
        (Command::Start, Running),
        (Command::Suspend, Suspended),
        (POWER_OFF, Shutdown),
        (snapshot("off"), Shutdown),
        (Command::KeepDisks, Shutdown),
        (Command::RestoreDisks, Shutdown),
        (Command::KeepDisks, Shutdown),
        (Command::DropKeptDisks, Shutdown),
    ] {
        if command.requires().is_some_and(|capability| !inventory.supports(capability)) {
            assert!(matches!(lab.hypervisor.execute(&guest, &command).await, Err(Error::NotImplemented(_))));
        } else if state != Suspended || inventory.supports(Capability::Suspend) {
            lab.expect(&guest, command, state).await;
        }
    }
    if inventory.supports(Capability::Snapshot) {
        assert!(["on", "off"].iter().all(|name| !lab.images.0.lock()[*name].is_empty()));
    }
    let suspend = inventory.supports(Capability::Suspend).then_some(Command::Suspend);
    for command in [Command::Pause].into_iter().chain(suspend) {
        assert!(matches!(lab.hypervisor.execute(&guest, &command).await, Err(Error::Conflict(_))));
    }
    let while_off = lab.hypervisor.diagnostics(&guest.id).await;

    lab.expect(&guest, Command::Start, Running).await;
    if inventory.supports(Capability::Diagnostics) {
        assert!(matches!(while_off, Err(Error::Conflict(_))));
        let diagnostics = lab.hypervisor.diagnostics(&guest.id).await.unwrap();
        assert_eq!((diagnostics.cpu_time.len(), diagnostics.disks.len()), (1, 1));
        assert_eq!(diagnostics.nics[0].mac_address, guest.nics[0].mac);
    } else {
        assert!(matches!(while_off, Err(Error::NotImplemented(_))));
    }
    assert!(lab.hypervisor.inventory().await.unwrap().hypervisor_version > 0);

    lab.expect(&guest, Command::Destroy, Unknown).await;
    assert!(lab.hypervisor.power_states().await.unwrap().is_empty());
    assert!(!lab.folder.join("servers").join(&*guest.id).exists());
}

async fn only_interrupted_guests_are_unknown(lab: &mut Lab) {
    let guests = [guest(), guest(), guest()];
    let [on, off, suspended] = &guests;
    lab.expect(off, Command::Prepare, Shutdown).await;
    let can_suspend = lab.hypervisor.inventory().await.unwrap().supports(Capability::Suspend);
    if can_suspend {
        lab.expect(suspended, Command::Start, Running).await;
        lab.expect(suspended, Command::Suspend, Suspended).await;
    }
    let guests = &guests[..if can_suspend { 3 } else { 2 }];
    lab.expect(on, Command::Start, Running).await;
    lab.hypervisor.shut_down_guests().await.unwrap();
    assert!(matches!(lab.hypervisor.execute(on, &Command::Start).await, Err(Error::Unavailable(_))));
    lab.host.stop().await.unwrap();

    lab.reopen().await;
    for (guest, state) in guests.iter().zip([Unknown, Shutdown, Suspended]) {
        assert_eq!(lab.state(guest).await, state);
    }
    assert_eq!(lab.host.instance(), None);
    for guest in guests {
        lab.expect(guest, Command::Start, Running).await;
        lab.expect(guest, Command::Destroy, Unknown).await;
    }
}

/// Checks what the driver declares, and that it refuses the rest.
pub async fn check(lab: &mut Lab) {
    commands_can_be_repeated(lab).await;
    only_interrupted_guests_are_unknown(lab).await;
}

async fn contract(driver: Driver) {
    let mut lab = Lab::new(driver).await;
    check(&mut lab).await;
    lab.end().await;
}

#[tokio::test]
async fn the_test_driver_keeps_the_contract() {
    contract(Driver::Test).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QEMU and OVN"]
async fn qemu_keeps_the_contract() {
    contract(Driver::Qemu).await;
}

#[tokio::test]
async fn an_id_cannot_name_another_folder() {
    let lab = Lab::new(Driver::Test).await;
    let guest = Guest { id: "..".into(), ..guest() };
    assert!(matches!(lab.hypervisor.execute(&guest, &Command::Destroy).await, Err(Error::Invalid(_))));
    assert!(matches!(lab.hypervisor.console_log(&guest.id, None).await, Err(Error::Invalid(_))));
    assert!(lab.folder.exists());
}
