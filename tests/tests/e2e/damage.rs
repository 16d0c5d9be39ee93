//! Bits that flip on a device: an intact replica answers, or an error does; wrong bytes never do.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use http::Method;
use kodiak_tests::{Client, Store, content};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const NAMES: u64 = 60;
/// How long replicas may take to answer for all of them.
const PATIENCE: Duration = Duration::from_secs(180);

fn name(number: u64) -> String {
    format!("{number:03}")
}

async fn fill(store: &Store) -> Result<Client> {
    let client = Client::log_in(store).await?;
    client.put("/c", Bytes::new()).await?;
    for number in 0..NAMES {
        ensure!(client.put(&format!("/c/{}", name(number)), content("damage", number)).await? == 201);
    }
    Ok(client)
}

fn files(folder: &Path) -> Result<Vec<PathBuf>> {
    std::fs::read_dir(folder)?.map(|entry| Ok(entry?.path())).collect()
}

/// Flips a bit in each kilobyte or so of a file, and in its head.
fn flip(path: &Path, random: &mut StdRng) -> Result<()> {
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let length = file.metadata()?.len();
    let mut at = 0;
    while at < length {
        let mut byte = [0];
        file.read_exact_at(&mut byte, at)?;
        file.write_all_at(&[byte[0] ^ 1 << random.random_range(0..8)], at)?;
        at += random.random_range(1..2048);
    }
    Ok(())
}

/// How many names are answered; the others must be errors.
async fn read_all(client: &Client) -> Result<u64> {
    let mut right = 0;
    for number in 0..NAMES {
        // An answer that breaks off is an error too.
        let Ok(answer) = client.get(&format!("/c/{}", name(number))).await else { continue };
        match answer.status.as_u16() {
            200 => {
                ensure!(answer.body == content("damage", number), "{number}: wrong bytes");
                right += 1;
            }
            status => ensure!(status >= 500, "{number}: {status}"),
        }
    }
    Ok(right)
}

async fn listed(client: &Client) -> Result<()> {
    let names: Vec<String> = (0..NAMES).map(name).collect();
    ensure!(client.list("c").await? == names, "the listing differs");
    Ok(())
}

#[tokio::test]
async fn one_device_of_several_replicas_may_be_damaged_while_it_runs_or_not() -> Result<()> {
    let mut random = StdRng::seed_from_u64(7);
    for (devices, replicas) in [("2", "2"), ("3", "3")] {
        for stopped in [false, true] {
            let mut store = Store::start_with(&["--devices", devices, "--replicas", replicas])?;
            let mut client = fill(&store).await?;
            if stopped {
                store.kill()?;
            }
            for file in files(&store.folder().join("d1/volumes"))? {
                flip(&file, &mut random)?;
            }
            if stopped {
                store.restart()?;
                client = Client::log_in(&store).await?;
            }
            // On a busy machine a replica may be too slow, once.
            let (begun, mut right) = (Instant::now(), 0);
            while right != NAMES {
                ensure!(
                    begun.elapsed() < PATIENCE,
                    "{replicas} replicas, stopped: {stopped}: {right} of {NAMES}"
                );
                right = read_all(&client).await?;
            }
            listed(&client).await?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn the_only_replica_answers_right_bytes_or_an_error() -> Result<()> {
    let mut random = StdRng::seed_from_u64(8);
    let store = Store::start_with(&["--devices", "1"])?;
    let client = fill(&store).await?;
    for file in files(&store.folder().join("d1/volumes"))? {
        flip(&file, &mut random)?;
    }
    let right = read_all(&client).await?;
    ensure!(right < NAMES / 2, "only {} damages were noticed", NAMES - right);
    Ok(())
}

#[tokio::test]
async fn a_large_object_whose_first_bytes_are_damaged_is_answered_with_an_error_and_no_cut_body() -> Result<()>
{
    let mut random = StdRng::seed_from_u64(10);
    let store = Store::start_with(&["--devices", "1"])?;
    let client = Client::log_in(&store).await?;
    client.put("/c", Bytes::new()).await?;
    let body: Bytes = (0..3 << 20).map(|_| random.random::<u8>()).collect::<Vec<_>>().into();
    ensure!(client.put("/c/o", body.clone()).await? == 201);
    ensure!(client.get("/c/o").await?.body == body, "it is not there");
    let begin = &body[..64];
    let mut damaged = false;
    for path in files(&store.folder().join("d1/volumes"))? {
        let stored = std::fs::read(&path)?;
        let Some(at) = stored.windows(begin.len()).position(|bytes| bytes == begin) else { continue };
        let file = OpenOptions::new().write(true).open(path)?;
        file.write_all_at(&[stored[at + 100] ^ 1], at as u64 + 100)?;
        damaged = true;
    }
    ensure!(damaged, "the block is not found");
    let range = async |range: &str| client.send(Method::GET, "/c/o", &[("range", range)], Bytes::new()).await;
    for whole in [client.get("/c/o").await?, client.send_s3(Method::GET, "/c/o", "", Bytes::new()).await?] {
        ensure!(whole.status == 500, "{}: {} bytes", whole.status, whole.body.len());
    }
    for damaged in ["bytes=0-9", "bytes=50-2000000", "bytes=0-9,2000000-2000009"] {
        ensure!(range(damaged).await?.status == 500, "{damaged}");
    }
    let rest = range("bytes=2000000-").await?;
    ensure!(rest.status == 206 && rest.body == body.slice(2_000_000..), "what is whole is not read");
    Ok(())
}

#[tokio::test]
async fn an_index_that_is_deleted_or_damaged_is_made_anew() -> Result<()> {
    let mut random = StdRng::seed_from_u64(9);
    let mut store = Store::start()?;
    fill(&store).await?;
    for round in 0..4 {
        let index = store.folder().join(format!("d{}/index", 1 + round % 3));
        if round == 3 {
            // A proper end, so that the index has files to damage.
            store.stop()?;
            for file in files(&index)? {
                if file.extension().is_some_and(|extension| extension == "sst") {
                    flip(&file, &mut random)?;
                }
            }
        } else {
            store.kill()?;
            std::fs::remove_dir_all(&index)?;
        }
        store.restart()?;
        let client = Client::log_in(&store).await;
        if round == 3 {
            // Damage may be found only when it is read; the next start makes the index anew.
            if let Ok(client) = client {
                let _ = client.list("c").await;
                read_all(&client).await?;
            }
            store.kill()?;
            store.restart()?;
        }
        let client = Client::log_in(&store).await?;
        let right = read_all(&client).await?;
        ensure!(right == NAMES, "round {round}: {right} of {NAMES}");
        listed(&client).await?;
    }
    Ok(())
}
