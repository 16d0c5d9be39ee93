//! Versions that no client changes. Apart from the class, every response stays the same while they move.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::try_join_all;
use kodiak_storage_api::BLOCK_SIZE;
use kodiak_tests::Answer;
use kodiak_tests::workload::ERASURE_CLASS;
use tokio::time::Instant;

use super::client::{CUSTOMER, Headers, Listed, completion, customer_key, elements, text};
use super::{Moves, Run, Setup, check_seeds};

const BUCKET: &str = "bucket";
/// Versions of keys that begin so are moved one by one. The others move with their bucket.
const SINGLY: &str = "singly";
const STORM: Duration = Duration::from_secs(12);
const READERS: usize = 2;
/// Too large for a record under erasure coding, and small enough to be hashed on the simulation's thread.
const LINES: usize = 1000;
/// The last count is more than a move copies at once.
const PART_COUNTS: [usize; 4] = [2, 2, 3, 9];
const PART_SIZE: usize = 2000;
const TAGS: &str = "<Tagging><TagSet><Tag><Key>k</Key><Value>v</Value></Tag></TagSet></Tagging>";
const LOCK: &str =
    "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled></ObjectLockConfiguration>";
const VARYING_HEADERS: [&str; 4] = ["date", "x-amz-request-id", "x-amz-id-2", "x-amz-storage-class"];

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Plain,
    Versioned,
    Suspended,
    Locked,
}

/// Their number is prime to the four of [`Run::has_faults`].
const KINDS: [Kind; 5] = [Kind::Plain, Kind::Versioned, Kind::Suspended, Kind::Locked, Kind::Versioned];

/// A request, and the response that it got before any move.
struct Read {
    target: String,
    headers: Headers,
    response: Response,
}

#[derive(PartialEq, Debug)]
struct Response {
    status: u16,
    headers: BTreeMap<String, String>,
    body: String,
}

impl Response {
    fn of(answer: &Answer) -> Response {
        let headers = answer.headers.iter().map(|(name, value)| (name.to_string(), format!("{value:?}")));
        let mut headers: BTreeMap<_, _> = headers.collect();
        headers.retain(|name, _| !VARYING_HEADERS.contains(&name.as_str()));

        let mut body = text(answer);
        if body.contains("<StorageClass>") {
            headers.remove("content-length");
            body = without(&body, "StorageClass");
        }
        Response { status: answer.status.as_u16(), headers, body }
    }
}

fn without(xml: &str, name: &str) -> String {
    let remove = |xml: String, content| xml.replace(&format!("<{name}>{content}</{name}>"), "");
    elements(xml, name).into_iter().fold(xml.to_owned(), remove)
}

impl Read {
    fn check(&self, answer: &Answer) -> Result<(), String> {
        let response = Response::of(answer);
        if response == self.response {
            return Ok(());
        }

        let now = format!("{response:?}");
        let before = format!("{:?}", self.response);
        let common = now.bytes().zip(before.bytes()).take_while(|(a, b)| a == b).count();
        let excerpt =
            |text: &str| text.chars().skip(common.saturating_sub(200)).take(400).collect::<String>();
        Err(format!("GET {} returned\n{}\ninstead of\n{}", self.target, excerpt(&now), excerpt(&before)))
    }
}

fn keys() -> Vec<String> {
    let mut keys = Vec::new();
    for mover in [SINGLY, "bucket"] {
        for encryption in ["clear", "server", CUSTOMER] {
            keys.extend(["put", "parts"].map(|api| format!("{mover}-{encryption}-{api}")));
        }
    }
    keys
}

/// Writes a version in the way that the key's name says.
async fn write(run: &Run, key: &str, mut headers: Headers) -> Result<(), String> {
    let target = format!("{BUCKET}/{key}");
    let body = format!("{key:20} {:06}\n", run.below(1_000_000)).repeat(LINES);
    headers.extend(customer_key(key));
    headers.extend([("x-amz-tagging", "k=v".into()), ("x-amz-meta-key", key.into())]);
    if key.contains("server") {
        headers.push(("x-amz-server-side-encryption", "AES256".into()));
    }
    if key.starts_with(SINGLY) && run.below(3) > 0 {
        headers.push(("x-amz-storage-class", ERASURE_CLASS.into()));
    }
    if key.ends_with("put") {
        return run.client.call("PUT", &target, &headers, &body).await.map(drop);
    }

    let created = run.client.call("POST", &format!("{target}?uploads"), &headers, "").await?;
    let upload = format!("{target}?uploadId={}", elements(&text(&created), "UploadId")[0]);
    let part = run.client.call("PUT", &format!("{upload}&partNumber=1"), &customer_key(key), &body).await?;
    let document = completion(&[part.headers["etag"].to_str().expect("an ETag")]);
    run.client.call("POST", &upload, &customer_key(key), &document).await.map(drop)
}

/// Writes an object of several blocks for each way to move. Returns the key of the one that moves singly.
async fn write_blocks(run: &Run) -> Result<String, String> {
    let singly = format!("{SINGLY}-clear-blocks");
    for key in [singly.as_str(), "bucket-clear-blocks"] {
        let mut sizes = vec![PART_SIZE; PART_COUNTS[run.below(PART_COUNTS.len())]];
        // A part of two blocks is slow. Its parity is computed on another thread, so such a seed may not repeat exactly.
        if key == singly && run.seed % 7 == 3 {
            sizes[0] += BLOCK_SIZE;
        }
        run.write_parts(BUCKET, key, &sizes).await.map_err(|error| format!("cannot write {key}: {error}"))?;
    }
    Ok(singly)
}

async fn set_versioning(run: &Run, status: &str) -> Result<(), String> {
    let document = format!("<VersioningConfiguration><Status>{status}</Status></VersioningConfiguration>");
    run.client.call("PUT", &format!("{BUCKET}?versioning"), &Headers::new(), &document).await.map(drop)
}

/// In a versioned bucket this leaves current and noncurrent versions, with and without an ID, and delete markers.
async fn fill(run: &Run, kind: Kind) -> Result<(), String> {
    let none = Headers::new();
    run.client.call("PUT", BUCKET, &none, "").await?;
    if run.seed % 3 == 1 {
        // Even small objects have blocks in this policy.
        run.mover.finish(BUCKET, super::ERASURE_POLICY).await?;
    }
    for key in keys() {
        write(run, &key, Headers::new()).await?;
    }
    let in_blocks = write_blocks(run).await?;
    if kind == Kind::Plain {
        return Ok(());
    }

    set_versioning(run, "Enabled").await?;
    run.client.call("DELETE", &format!("{BUCKET}/{in_blocks}"), &none, "").await?;
    let mut lock = Headers::new();
    if kind == Kind::Locked {
        run.client.call("PUT", &format!("{BUCKET}?object-lock"), &none, LOCK).await?;
        lock.push(("x-amz-object-lock-mode", "COMPLIANCE".into()));
        lock.push(("x-amz-object-lock-retain-until-date", "2100-01-01T00:00:00Z".into()));
        lock.push(("x-amz-object-lock-legal-hold", "ON".into()));
    }
    for key in keys() {
        for _ in 0..run.below(3) {
            write(run, &key, lock.clone()).await?;
        }
        if run.below(5) == 0 {
            run.client.call("DELETE", &format!("{BUCKET}/{key}"), &none, "").await?;
        }
    }

    if kind == Kind::Suspended {
        set_versioning(run, "Suspended").await?;
        for key in keys().iter().filter(|_| run.below(2) == 0) {
            write(run, key, Headers::new()).await?;
        }
    }
    Ok(())
}

/// Whether this is the target of tags that the clients keep writing. The first edit of a version stores its time in
/// its listing entry, which would hide a move's effect on that time. So some versions are never edited.
fn is_edited(target: &str) -> bool {
    target.ends_with("tagging") && !target.contains("clear")
}

/// Sends every kind of read for every version.
async fn record(run: &Run) -> Result<Vec<Read>, String> {
    let mut requests = Vec::new();
    for (query, kind) in [("list-type=2", "Contents"), ("versions", "Version")] {
        let listing = format!("{BUCKET}?{query}");
        for entry in Listed::all(&run.client.get(&listing).await?, kind) {
            let target = entry.target(BUCKET);
            requests.push((format!("{target}&tagging"), Headers::new()));
            requests.push((format!("{target}&partNumber=1"), customer_key(&entry.key)));
            requests.push((target, customer_key(&entry.key)));
        }
        requests.push((listing, Headers::new()));
    }

    for (target, headers) in requests.iter().filter(|(target, _)| is_edited(target)) {
        run.client.call("PUT", target, headers, TAGS).await?;
    }

    let mut reads = Vec::new();
    for (target, headers) in requests {
        let response = Response::of(&run.client.call("GET", &target, &headers, "").await?);
        reads.push(Read { target, headers, response });
    }
    Ok(reads)
}

/// Repeats reads. It also writes tags again, so that edits race with the moves.
async fn keep_reading(run: &Run, reads: &[Read], end: Instant) -> Result<(), String> {
    while Instant::now() < end {
        run.pause(100).await;
        let read = &reads[run.below(reads.len())];
        let is_edit = is_edited(&read.target) && run.below(2) == 0;
        let sent = if is_edit {
            run.client.send("PUT", &read.target, &read.headers, TAGS).await
        } else {
            run.client.send("GET", &read.target, &read.headers, "").await
        };

        match sent {
            Ok(answer) if is_edit && answer.status.is_success() => {}
            Ok(answer) if answer.status.is_server_error() && run.has_faults() => {}
            Ok(answer) => read.check(&answer)?,
            Err(_) if run.has_faults() => {}
            Err(lost) => return Err(format!("{} without a fault: {lost:?}", read.target)),
        }
    }
    Ok(())
}

pub(super) async fn scenario(run: &Run) -> Result<Moves, String> {
    fill(run, KINDS[run.seed as usize % KINDS.len()]).await?;
    let reads = record(run).await?;

    let end = Instant::now() + STORM;
    let readers =
        async { try_join_all((0..READERS).map(|_| keep_reading(run, &reads, end))).await.map(drop) };
    run.disturb(BUCKET, |key| key.starts_with(SINGLY), readers).await?;
    let moves = run.finish(BUCKET).await?;

    for read in &reads {
        read.check(&run.client.call("GET", &read.target, &read.headers, "").await?)?;
    }
    Ok(moves)
}

#[test]
fn a_move_changes_nothing_but_the_class() {
    check_seeds(120, Setup::default(), async |run| Ok(((), scenario(run).await?)));
}
