//! A disk that fills up: writes are refused, nothing is half there, and room that is made is used.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use kodiak_service::testing::skip;
use kodiak_tests::{Client, Store, content};
use tempfile::TempDir;

/// A small file system. Dropped, it is unmounted.
struct Small {
    folder: PathBuf,
    _kept: TempDir,
}

impl Small {
    /// None where this user may not mount.
    fn mount(mebibytes: u32) -> Result<Option<Small>> {
        let kept = TempDir::with_prefix("kodiak-full-")?;
        let folder = kept.path().join("disk");
        std::fs::create_dir(&folder)?;
        let size = format!("size={mebibytes}m");
        let mounted =
            Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(&folder).output()?;
        if !mounted.status.success() {
            skip(&format!("cannot mount a tmpfs: {}", String::from_utf8_lossy(&mounted.stderr).trim()));
            return Ok(None);
        }
        Ok(Some(Small { folder, _kept: kept }))
    }
}

impl Drop for Small {
    fn drop(&mut self) {
        // What uses it has been killed.
        let _ = Command::new("umount").arg("--lazy").arg(&self.folder).status();
    }
}

/// Bytes that are free.
fn free(folder: &Path) -> Result<u64> {
    let stat = rustix::fs::statvfs(folder)?;
    Ok(stat.f_bavail * stat.f_frsize)
}

/// A name's bytes: some lie with their record, some in blocks.
fn body(number: u64) -> Bytes {
    let length = if number.is_multiple_of(4) { 100_000 } else { 3_000_000 };
    let seed = content("full", number);
    seed.iter().copied().cycle().take(length).collect::<Vec<u8>>().into()
}

/// PUTs until the disk is full; how many names were stored.
async fn fill(client: &Client) -> Result<u64> {
    for number in 0..10_000 {
        match client.put(&format!("/c/{number:05}"), body(number)).await?.as_u16() {
            201 => {}
            507 => return Ok(number),
            status => bail!("PUT on a full disk answers {status}"),
        }
    }
    bail!("the disk does not fill up")
}

async fn all_there(client: &Client, numbers: impl Iterator<Item = u64>) -> Result<()> {
    let mut names = Vec::new();
    for number in numbers {
        let name = format!("{number:05}");
        let answer = client.get(&format!("/c/{name}")).await?;
        ensure!(answer.status == 200 && answer.body == body(number), "{name}: {}", answer.status);
        names.push(name);
    }
    ensure!(client.list("c").await? == names, "the listing differs");
    Ok(())
}

/// Somebody else takes the room that is left, or all but some of it. The store may refuse to start, and is whole
/// afterwards: nothing is taken for damaged because it could not be written to.
fn without_any_room(store: &mut Store, disk: &Path) -> Result<()> {
    let other = disk.join("somebody-else");
    for left in [0, 16 << 10, 256 << 10, 2 << 20] {
        let mut file = std::fs::File::create(&other)?;
        let taken = std::io::copy(&mut std::io::repeat(1), &mut file);
        ensure!(taken.is_err_and(|error| error.kind() == std::io::ErrorKind::StorageFull));
        file.set_len(file.metadata()?.len().saturating_sub(left))?;
        let started = store.restart();
        println!("with {left} bytes left it {}", if started.is_ok() { "starts" } else { "does not start" });
        store.kill()?;
        std::fs::remove_file(&other)?;
    }
    store.restart()?;
    let aside = Command::new("find").arg(disk).args(["-name", "*damaged*"]).output()?.stdout;
    ensure!(aside.is_empty(), "taken for damaged: {}", String::from_utf8_lossy(&aside));
    Ok(())
}

#[tokio::test]
async fn a_full_disk_refuses_and_recovers_when_there_is_room() -> Result<()> {
    let Some(disk) = Small::mount(384)? else { return Ok(()) };
    let mut store = Store::start_in(&disk.folder.join("kodiak"), &[])?;
    let client = Client::log_in(&store).await?;
    client.put("/c", Bytes::new()).await?;
    let stored = fill(&client).await?;
    println!("{stored} objects, then full with {} MiB free", free(&disk.folder)? >> 20);
    ensure!(stored > 30, "full after {stored} objects");
    // The one that was refused is nowhere; an older version of a name stays.
    ensure!(client.get(&format!("/c/{stored:05}")).await?.status == 404);
    ensure!(client.put("/c/00001", vec![0; 20 << 20]).await? == 507, "more than there is room for");
    all_there(&client, 0..stored).await?;

    // Also after a crash on the full disk.
    store.kill()?;
    store.restart()?;
    let client = Client::log_in(&store).await?;
    all_there(&client, 0..stored).await?;
    store.kill()?;
    without_any_room(&mut store, &disk.folder)?;
    let client = Client::log_in(&store).await?;
    all_there(&client, 0..stored).await?;

    for number in 0..stored / 2 {
        ensure!(client.delete(&format!("/c/{number:05}")).await? == 204, "DELETE on a full disk");
    }
    all_there(&client, stored / 2..stored).await?;
    // Replaced blocks are given back after a few seconds.
    let begun = Instant::now();
    while client.put("/c/later", body(1)).await? != 201 {
        ensure!(begun.elapsed() < Duration::from_secs(180), "no room after half of all was deleted");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    ensure!(client.get("/c/later").await?.body == body(1));
    client.delete("/c/later").await?;
    all_there(&client, stored / 2..stored).await
}

/// The index goes to the disk all the time here, as it would after a while.
#[tokio::test]
async fn a_store_goes_on_when_somebody_else_gives_back_all_room() -> Result<()> {
    let Some(disk) = Small::mount(384)? else { return Ok(()) };
    let mut store = Store::start_in(&disk.folder.join("kodiak"), &[])?;
    store.configure(|text| text.replace("checkpoint_bytes = 67108864", "checkpoint_bytes = 4096"))?;
    store.kill()?;
    store.restart()?;
    let client = Client::log_in(&store).await?;
    client.put("/c", Bytes::new()).await?;
    let other = disk.folder.join("somebody-else");
    let taken = std::io::copy(&mut std::io::repeat(1), &mut std::fs::File::create(&other)?);
    ensure!(taken.is_err_and(|error| error.kind() == std::io::ErrorKind::StorageFull));
    // There may be room for these: it was reserved.
    let (begun, mut number) = (Instant::now(), 0);
    while begun.elapsed() < Duration::from_secs(2) {
        number += 1;
        client.put(&format!("/c/{number:05}"), content("full", number)).await?;
    }
    std::fs::remove_file(&other)?;
    let begun = Instant::now();
    while client.put("/c/later", body(1)).await? != 201 {
        ensure!(begun.elapsed() < Duration::from_secs(180), "nothing is written though there is room");
    }
    ensure!(client.get("/c/later").await?.body == body(1));
    Ok(())
}
