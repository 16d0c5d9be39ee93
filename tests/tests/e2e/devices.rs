//! Devices that are unmounted, wiped, swapped, added or removed cost at most the data that is on them.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use http::StatusCode;
use kodiak_tests::{Client, Store};
use serde_json::Value;

use crate::cluster::{Cluster, complaint, content, copy, dispersion, kodiak, put, settled, swap};

const OBJECTS: u8 = 24;
/// Too large to be stored inside the record, so a record and its block are often on different devices.
const SIZE: usize = 270_000;
const DEVICES: [&str; 3] = ["d1", "d2", "d3"];
const TIMEOUT: Duration = Duration::from_secs(240);

fn container(object: u8) -> String {
    format!("/c{}", object % 6)
}

async fn fill(store: &Store) -> Result<()> {
    let client = Client::log_in(store).await?;
    for object in 0..OBJECTS {
        client.put(&container(object), Bytes::new()).await?;
        put(&client, &format!("{}/{object}", container(object)), &content(object, SIZE)).await?;
    }
    Ok(())
}

/// A stopped standalone store with objects on all devices.
async fn filled_store(arguments: &[&str]) -> Result<Store> {
    let mut store = Store::start_with(arguments)?;
    fill(&store).await?;
    store.stop()?;
    store.configure(|text| text.replace("\ninterval = 30\n", "\ninterval = 1\n"))?;
    Ok(store)
}

/// Counts the objects that return 503. Any other failure is an error.
async fn unavailable_objects(store: &Store) -> Result<usize> {
    let client = Client::log_in(store).await?;
    let mut count = 0;
    for object in 0..OBJECTS {
        let response = client.get(&format!("{}/{object}", container(object))).await?;
        match response.status {
            StatusCode::OK => ensure!(response.body == content(object, SIZE), "object {object} has changed"),
            StatusCode::SERVICE_UNAVAILABLE => count += 1,
            status => bail!("object {object} returned {status}"),
        }
    }
    Ok(count)
}

async fn assert_complete(store: &Store) -> Result<()> {
    assert_eq!(unavailable_objects(store).await?, 0);
    let client = Client::log_in(store).await?;
    for number in 0..6 {
        assert_eq!(client.list(&format!("c{number}")).await?.len(), usize::from(OBJECTS / 6));
    }
    Ok(())
}

/// The status code and body of `/readyz`.
fn readiness(store: &Store) -> Result<(u16, Value)> {
    let endpoints: Value = serde_json::from_slice(&fs::read(store.folder().join("endpoints.json"))?)?;
    let url: http::Uri = endpoints["metrics"].as_str().context("no metrics listener")?.parse()?;
    let mut stream = TcpStream::connect(url.authority().context("no address")?.as_str())?;
    stream.write_all(b"GET /readyz HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").context("no body")?;
    Ok((head[9..12].parse()?, serde_json::from_str(body)?))
}

async fn wait_for_readiness(store: &Store, condition: impl Fn(u16, &Value) -> bool) -> Result<Value> {
    let started = Instant::now();
    loop {
        let (code, body) = readiness(store)?;
        if condition(code, &body) {
            return Ok(body);
        }
        ensure!(started.elapsed() < TIMEOUT, "readiness stays {code} {body}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn wait_until_data_has_moved(store: &Store) -> Result<()> {
    let is_done = |device: &Value| device["missing"] == 0 && device["handoffs"] == 0;
    let all_done = |body: &Value| body["devices"].as_array().is_some_and(|all| all.iter().all(is_done));
    wait_for_readiness(store, |code, body| code == 200 && all_done(body)).await.map(drop)
}

fn arguments<'a>(store: &'a Store, command: &[&'a str]) -> Vec<&'a str> {
    [command, &["--data", store.folder().to_str().unwrap_or_default()]].concat()
}

/// Moves a device's contents away and leaves an empty mount point.
fn unmount(store: &Store, device: &str) -> Result<()> {
    let path = store.folder().join(device);
    fs::rename(&path, path.with_extension("away"))?;
    Ok(fs::create_dir(path)?)
}

/// Fails if anything was written to the mount point.
fn mount(store: &Store, device: &str) -> Result<()> {
    let path = store.folder().join(device);
    fs::remove_dir(&path).context("the mount point is not empty")?;
    Ok(fs::rename(path.with_extension("away"), path)?)
}

fn device_list(store: &Store) -> Result<PathBuf> {
    let mut files = fs::read_dir(store.folder())?.flatten();
    let list = files.find(|file| file.file_name().to_string_lossy().starts_with("devices-"));
    Ok(list.context("no device list")?.path())
}

/// Leaves the files that release 54fd64a wrote.
fn remove_device_state(store: &Store) -> Result<()> {
    for device in DEVICES {
        for file in ["identity", "held.json"] {
            fs::remove_file(store.folder().join(device).join(file))?;
        }
    }
    Ok(fs::remove_file(device_list(store)?)?)
}

/// Runs a `kodiak ring` command on every ring, and rebalances it.
fn change_rings(store: &Store, command: &str, arguments: &[&str]) -> Result<()> {
    for ring in fs::read_dir(store.folder().join("rings"))? {
        let file = ring?.path().display().to_string();
        kodiak(&[&["ring", command, &file], arguments].concat())?;
        kodiak(&["ring", "rebalance", &file])?;
    }
    Ok(())
}

fn device_entry(name: &str) -> String {
    format!("[[storage.devices]]\nname = \"{name}\"\npath = \"{name}\"\n")
}

#[tokio::test]
async fn an_unmounted_device_returns_503_and_loses_nothing() -> Result<()> {
    let mut store = filled_store(&[]).await?;
    for device in DEVICES {
        unmount(&store, device)?;
        store.restart()?;
        assert!(unavailable_objects(&store).await? > 0);
        assert_eq!(readiness(&store)?.0, 503);
        let status = kodiak(&arguments(&store, &["cluster", "status"]))?;
        assert!(status.contains(&format!("{device:8} FAILED")) && status.contains("NO QUORUM"), "{status}");
        store.stop()?;
        mount(&store, device)?;
    }
    store.restart()?;
    assert_eq!(readiness(&store)?.0, 200);
    assert_complete(&store).await
}

#[tokio::test]
async fn a_store_without_identity_files_is_adopted_even_while_a_device_is_unmounted() -> Result<()> {
    let mut store = filled_store(&[]).await?;
    remove_device_state(&store)?;
    unmount(&store, "d2")?;
    // The second start must not take the empty mount point for a new device.
    for _ in 0..2 {
        store.restart()?;
        assert!(unavailable_objects(&store).await? > 0);
        assert_eq!(readiness(&store)?.1["devices"][0]["missing"], 0, "d1 serves its partitions");
        store.stop()?;
    }
    mount(&store, "d2")?;
    store.restart()?;
    wait_until_data_has_moved(&store).await?;
    assert_complete(&store).await
}

#[tokio::test]
async fn rings_that_changed_before_adoption_cause_no_404() -> Result<()> {
    let mut store = filled_store(&[]).await?;
    remove_device_state(&store)?;
    change_rings(&store, "set-weight", &["0", "0"])?;
    store.restart()?;
    unavailable_objects(&store).await?;
    wait_until_data_has_moved(&store).await?;
    assert_complete(&store).await?;
    // Repair also runs with nothing to move, so the time until the next ring change does not count as time offline.
    store.stop()?;
    store.restart()?;
    assert!(store.folder().join("d2/contact.json").exists());
    assert_complete(&store).await
}

#[tokio::test]
async fn a_store_starts_empty_in_new_folders_but_not_on_unmounted_ones() -> Result<()> {
    let mut store = filled_store(&[]).await?;
    DEVICES.iter().try_for_each(|device| unmount(&store, device))?;
    let error = store.restart().expect_err("no device is mounted").to_string();
    assert!(error.contains("Is it mounted?"), "{error}");
    DEVICES.iter().try_for_each(|device| mount(&store, device))?;

    store.configure(|text| text.replace("path = \"d", "path = \"new/d"))?;
    store.restart()?;
    assert_eq!(Client::log_in(&store).await?.get("/c0").await?.status, StatusCode::NOT_FOUND);
    store.stop()?;
    store.configure(|text| text.replace("path = \"new/d", "path = \"d"))?;
    fs::remove_file(device_list(&store)?)?;
    store.restart()?;
    assert_complete(&store).await
}

/// Runs the store once without d1, and returns why that is out.
async fn start_degraded(store: &mut Store) -> Result<String> {
    store.restart()?;
    assert!(unavailable_objects(store).await? > 0);
    let (code, body) = readiness(store)?;
    assert_eq!(code, 503);
    store.stop()?;
    Ok(body["devices"][0]["problem"].as_str().context("d1 is in service")?.to_owned())
}

#[tokio::test]
async fn swapped_and_rolled_back_disks_are_taken_out() -> Result<()> {
    let mut store = filled_store(&[]).await?;
    let [d1, d2, old] = ["d1", "d2", "old"].map(|name| store.folder().join(name));
    swap(&d1, &d2)?;
    let error = start_degraded(&mut store).await?;
    assert!(error.contains("is d2 of node local"), "{error}");
    swap(&d1, &d2)?;

    copy(&d1, &old)?;
    store.restart()?;
    store.stop()?;
    swap(&d1, &old)?;
    let list = device_list(&store)?;
    let error = start_degraded(&mut store).await?;
    assert!(
        error.contains("was rolled back") && error.contains(&format!("delete {}", list.display())),
        "{error}"
    );
    let error = complaint(&arguments(&store, &["device", "reset", "d1"]))?;
    assert!(error.contains("only one replica"), "{error}");
    fs::remove_file(list)?;
    store.restart()?;
    assert_complete(&store).await
}

#[tokio::test]
async fn a_device_is_added_and_another_drained_without_a_404() -> Result<()> {
    let mut store = filled_store(&[]).await?;
    change_rings(&store, "add", &["--node", "local", "--device", "d4"])?;
    change_rings(&store, "remove", &["0"])?;
    store.configure(|text| text.replace(&device_entry("d1"), &device_entry("d4")))?;
    let error = store.restart().expect_err("an undrained device").to_string();
    assert!(error.contains("d1 is no longer in storage.devices"), "{error}");

    store.configure(|text| text + &device_entry("d1"))?;
    let error = complaint(&arguments(&store, &["device", "remove", "d1"]))?;
    assert!(error.contains("still holds data"), "{error}");
    let error = store.restart().expect_err("an undrained device").to_string();
    assert!(error.contains("d1 was removed from a ring before it was drained"), "{error}");

    unmount(&store, "d1")?;
    let error = store.restart().expect_err("an undrained, unmounted device").to_string();
    assert!(error.contains("d1 is unavailable and in no ring"), "{error}");
    mount(&store, "d1")?;

    change_rings(&store, "add", &["--node", "local", "--device", "d1", "--weight", "0"])?;
    store.restart()?;
    unavailable_objects(&store).await?;
    wait_until_data_has_moved(&store).await?;
    store.stop()?;
    change_rings(&store, "remove", &["4"])?;
    kodiak(&arguments(&store, &["device", "remove", "d1"]))?;
    fs::remove_dir_all(store.folder().join("d1"))?;
    store.restart()?;
    assert_complete(&store).await
}

#[tokio::test]
async fn a_replicated_store_serves_without_a_disk_and_backfills_its_replacement() -> Result<()> {
    let mut store = filled_store(&["--replicas", "3"]).await?;
    fs::remove_dir_all(store.folder().join("d1"))?;
    store.restart()?;
    assert_complete(&store).await?;
    fill(&store).await?;
    let (code, body) = readiness(&store)?;
    assert!(code == 200 && body["devices"][0]["problem"].is_string(), "{body}");
    store.stop()?;

    kodiak(&arguments(&store, &["device", "reset", "d1"]))?;
    store.restart()?;
    wait_until_data_has_moved(&store).await?;
    store.stop()?;
    unmount(&store, "d2")?;
    store.restart()?;
    assert_complete(&store).await
}

fn failed_devices(status: &Value) -> BTreeMap<String, usize> {
    let count = |member: &Value| {
        let devices = member["devices"].as_array().into_iter().flatten();
        (
            member["name"].as_str().unwrap_or_default().to_owned(),
            devices.filter(|it| it["failed"] == true).count(),
        )
    };
    status["members"].as_array().into_iter().flatten().map(count).collect()
}

/// Empties a directory that a running node may be writing to.
fn wipe(path: &Path) -> Result<()> {
    fs::rename(path, path.with_extension("wiped"))?;
    Ok(fs::create_dir_all(path)?)
}

#[tokio::test]
async fn a_cluster_reports_a_wiped_device_and_a_lost_quorum() -> Result<()> {
    let (cluster, [first, mut second, mut third]) = Cluster::of_three()?;
    cluster.wait("n1", |status| settled(status, 3))?;
    fill(&first).await?;
    wipe(&cluster.data("n2").join("d1"))?;
    let status = cluster.wait("n1", |status| failed_devices(status)["n2"] == 1)?;
    assert_eq!(status["unavailable_partitions"], 0);
    let (code, report) = dispersion(&cluster)?;
    assert!(code == Some(2) && report["failed"][0]["device"] == "d1", "{report}");

    second.stop()?;
    second.restart()?;
    cluster.wait("n1", |status| failed_devices(status)["n2"] == 1)?;
    wait_for_readiness(&second, |code, body| code == 200 && body["unreachable_devices"] == 1).await?;
    assert_complete(&second).await?;

    third.kill()?;
    wait_for_readiness(&first, |code, body| code == 503 && body["unreachable_devices"] == 3).await?;
    let status = kodiak(&arguments(&first, &["cluster", "status"]))?;
    assert!(status.contains("FAILED") && status.contains("NO QUORUM"), "{status}");
    assert_eq!(dispersion(&cluster)?.0, Some(3));
    unavailable_objects(&first).await.map(drop)
}
