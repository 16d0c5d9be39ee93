//! What holds of every driver, whatever it keeps disks on.

use std::time::Duration;

use bytes::Bytes;

use super::{Disk, Driver};
use crate::model::GIB;

const MIB: u64 = 1 << 20;

fn disk(name: &str) -> Disk {
    Disk::Volume(name.into())
}

async fn write(driver: &dyn Driver, name: &str, at: u64, bytes: &'static [u8]) {
    let device = driver.open(&disk(name)).await.unwrap();
    device.write(at, Bytes::from_static(bytes)).await.unwrap();
    device.flush().await.unwrap();
}

async fn read(driver: &dyn Driver, name: &str, at: u64) -> Vec<u8> {
    driver.open(&disk(name)).await.unwrap().read(at..at + 5).await.unwrap().concat()
}

/// Whoever had it open may need a moment to let go: tasks are tried again.
pub async fn delete(driver: &dyn Driver, disk: &Disk) {
    for _ in 0..100 {
        if driver.delete(disk).await.is_ok() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    driver.delete(disk).await.unwrap();
}

/// Tries everything that is asked of a driver, most of it twice. `forgets`: whether what is cut off a disk is gone for good.
pub async fn holds(driver: &dyn Driver, forgets: bool) {
    driver.create(&disk("a"), GIB).await.unwrap();
    let device = driver.open(&disk("a")).await.unwrap();
    assert!(device.size() == GIB && device.is_writable());
    assert_eq!(read(driver, "a", GIB - 5).await, [0; 5]);
    write(driver, "a", 5 * MIB, b"first").await;
    write(driver, "a", 9 * MIB, b"holes").await;
    device.zero(9 * MIB..10 * MIB).await.unwrap();
    device.flush().await.unwrap();
    assert!(device.next_data(0).await.unwrap() <= 5 * MIB);
    // What is there stays as it is.
    driver.create(&disk("a"), GIB).await.unwrap();

    let moment = Disk::Snapshot("s".into());
    for (from, to, size) in [(disk("a"), moment.clone(), GIB), (moment.clone(), disk("b"), 2 * GIB)] {
        driver.copy(&from, &to, size).await.unwrap();
    }
    write(driver, "a", 5 * MIB, b"later").await;
    assert_eq!(
        (read(driver, "a", 5 * MIB).await, read(driver, "b", 5 * MIB).await),
        (b"later".into(), b"first".into())
    );
    assert_eq!(
        (read(driver, "b", 9 * MIB).await, read(driver, "b", 2 * GIB - 5).await),
        (vec![0; 5], vec![0; 5])
    );
    // Over what is there, and deleted in any order.
    driver.copy(&disk("a"), &disk("b"), GIB).await.unwrap();
    drop(device);
    delete(driver, &disk("a")).await;
    delete(driver, &moment).await;
    assert_eq!(read(driver, "b", 5 * MIB).await, b"later");

    driver.resize(&disk("b"), 2 * GIB).await.unwrap();
    driver.resize(&disk("b"), 2 * GIB).await.unwrap();
    assert_eq!(driver.open(&disk("b")).await.unwrap().size(), 2 * GIB);
    write(driver, "b", 2 * GIB - 5, b"grown").await;
    if forgets {
        driver.resize(&disk("b"), GIB).await.unwrap();
        driver.resize(&disk("b"), 2 * GIB).await.unwrap();
        assert_eq!(read(driver, "b", 2 * GIB - 5).await, [0; 5], "cut off and shown again");
    }
    let room = driver.room().await.unwrap();
    assert!(room.free <= room.total && room.free > 0, "{room:?}");
    for name in ["b", "b", "never"] {
        delete(driver, &disk(name)).await;
        assert!(driver.open(&disk(name)).await.is_err());
        assert!(driver.copy(&disk(name), &disk("c"), GIB).await.is_err());
    }
}
