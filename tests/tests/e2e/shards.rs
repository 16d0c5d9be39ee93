//! Listings that split while clients write, delete and list them, through both APIs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use http::{Method, StatusCode};
use kodiak_tests::{Answer, Client, Store};
use parking_lot::Mutex;

use crate::cluster::{Cluster, settled};

/// Rows with which a part of a listing is split.
const ROWS: usize = 150;
const WRITERS: usize = 4;
/// Names of each writer; every fifth is deleted again.
const NAMES: usize = 250;
/// Names of a writer in one folder.
const FOLDER: usize = 50;
/// How long anything may take.
const PATIENCE: Duration = Duration::from_secs(120);

/// A request.
#[derive(Debug)]
enum Ask {
    /// Of Swift: the path below the account.
    Swift(Method, String),
    /// For a page of a bucket: its sub-resource, and parameters.
    S3(&'static str, &'static str, String),
}

impl Ask {
    async fn of(&self, client: &Client) -> Result<Answer> {
        match self {
            Ask::Swift(method, path) => {
                let body = if method == Method::PUT { "x" } else { "" };
                client.send(method.clone(), path, &[], body).await
            }
            Ask::S3(path, signed, parameters) => client.list_s3(path, signed, parameters).await,
        }
    }
}

/// Machines of which any may be asked.
#[derive(Clone)]
struct Machines {
    clients: Arc<Vec<Client>>,
    /// One of them may die: then another is asked.
    patient: bool,
}

impl Machines {
    async fn of(stores: &[&Store], patient: bool) -> Result<Machines> {
        let mut clients = Vec::new();
        for store in stores {
            clients.push(Client::log_in(store).await?);
        }
        Ok(Machines { clients: Arc::new(clients), patient })
    }

    /// Asks one after the other until one answers.
    async fn ask(&self, first: usize, ask: Ask) -> Result<Answer> {
        let begun = Instant::now();
        for number in first.. {
            match ask.of(&self.clients[number % self.clients.len()]).await {
                Ok(answer) if !answer.status.is_server_error() => return Ok(answer),
                failed if !self.patient || begun.elapsed() > PATIENCE => return failed,
                failed => {
                    println!(
                        "{ask:?} again: {:?}",
                        failed.map(|answer| answer.status).map_err(|e| e.to_string())
                    );
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }
        }
        bail!("there are no more numbers")
    }

    async fn send(&self, first: usize, method: Method, path: &str) -> Result<StatusCode> {
        Ok(self.ask(first, Ask::Swift(method, path.to_owned())).await?.status)
    }

    async fn get(&self, first: usize, path: &str) -> Result<String> {
        let answer = self.ask(first, Ask::Swift(Method::GET, path.to_owned())).await?;
        ensure!(answer.status.is_success(), "{path}: {answer:?}");
        Ok(String::from_utf8(answer.body.to_vec())?)
    }

    async fn get_s3(
        &self,
        first: usize,
        path: &'static str,
        signed: &'static str,
        parameters: &str,
    ) -> Result<String> {
        let answer = self.ask(first, Ask::S3(path, signed, parameters.to_owned())).await?;
        ensure!(answer.status.is_success(), "{path}?{parameters}: {answer:?}");
        Ok(String::from_utf8(answer.body.to_vec())?)
    }
}

/// What was acknowledged: names, and whether they are there. What is under way is in neither.
type Told = Arc<Mutex<BTreeMap<String, bool>>>;

async fn write(machines: Machines, writer: usize, told: Told) -> Result<()> {
    for number in 0..NAMES {
        // All writers are at the same place of the listing, which moves through it.
        let name = format!("dir{}/{:03}-{writer}", number / FOLDER, number % FOLDER);
        for container in ["c", "v"] {
            let status = machines.send(writer, Method::PUT, &format!("/{container}/{name}")).await?;
            ensure!(status == StatusCode::CREATED, "PUT {container}/{name}: {status}");
        }
        let deleted = number % 5 == 0;
        if deleted {
            let status = machines.send(writer, Method::DELETE, &format!("/c/{name}")).await?;
            // The first try may have taken effect.
            let gone =
                status == StatusCode::NO_CONTENT || machines.patient && status == StatusCode::NOT_FOUND;
            ensure!(gone, "DELETE {name}: {status}");
        }
        told.lock().insert(name, !deleted);
    }
    Ok(())
}

/// A way to list a container page by page.
#[derive(Clone, Copy, Debug)]
enum View {
    Plain,
    Reverse,
    Between,
    Folders,
    S3,
    S3Second,
}

const VIEWS: [View; 6] = [View::Plain, View::Reverse, View::Between, View::Folders, View::S3, View::S3Second];
/// What [`View::Between`] shows.
const AFTER: &str = "dir1/010";
const BEFORE: &str = "dir3/0";

impl View {
    /// The entries that stand for a name; none if it is not shown.
    fn shows(self, name: &str) -> Option<String> {
        match self {
            View::Between => (AFTER < name && name < BEFORE).then(|| name.to_owned()),
            View::S3Second => name.starts_with("dir1/").then(|| name.to_owned()),
            View::Folders => name.split_once('/').map(|(folder, _)| format!("{folder}/")),
            View::Plain | View::Reverse | View::S3 => Some(name.to_owned()),
        }
    }

    async fn page(
        self,
        machines: &Machines,
        first: usize,
        last: Option<&str>,
    ) -> Result<(Vec<String>, bool)> {
        const LIMIT: usize = 70;
        let last = last.map(|last| last.replace('/', "%2F"));
        let after = last.clone().unwrap_or_default();
        let lines = |text: String| text.lines().map(str::to_owned).collect::<Vec<_>>();
        let swift = match self {
            View::Plain => format!("limit={LIMIT}&marker={after}"),
            View::Reverse => format!("limit={LIMIT}&reverse=on&marker={after}"),
            View::Folders => format!("limit=2&delimiter=/&marker={after}"),
            View::Between => {
                let after = last.unwrap_or_else(|| AFTER.to_owned());
                format!("limit={LIMIT}&marker={after}&end_marker={BEFORE}")
            }
            View::S3 | View::S3Second => {
                let query = match self {
                    View::S3 => format!("max-keys={LIMIT}&marker={after}"),
                    _ => format!("list-type=2&prefix=dir1/&max-keys={LIMIT}&start-after={after}"),
                };
                let text = machines.get_s3(first, "/c", "", &query).await?;
                return Ok((elements(&text, "Key"), text.contains("<IsTruncated>true")));
            }
        };
        let names = lines(machines.get(first, &format!("/c?{swift}")).await?);
        let more = !names.is_empty();
        Ok((names, more))
    }

    async fn list(self, machines: &Machines, first: usize) -> Result<BTreeSet<String>> {
        let mut names: Vec<String> = Vec::new();
        loop {
            let (page, more) = self.page(machines, first, names.last().map(String::as_str)).await?;
            names.extend(page);
            if !more {
                break;
            }
        }
        let ordered = match self {
            View::Reverse => names.is_sorted_by(|a, b| a > b),
            _ => names.is_sorted_by(|a, b| a < b),
        };
        ensure!(ordered, "{self:?}: not in order: {names:?}");
        Ok(names.into_iter().collect())
    }

    /// Whether a listing shows what was told before it began.
    fn check(self, before: &BTreeMap<String, bool>, shown: &BTreeSet<String>) -> Result<()> {
        for (name, there) in before {
            let Some(entry) = self.shows(name) else { continue };
            // A folder with a name that is gone may have others.
            let right = shown.contains(&entry) == *there || matches!(self, View::Folders) && !there;
            ensure!(right, "{self:?}: that {name} is there is {there}, and the listing says otherwise");
        }
        Ok(())
    }
}

/// The contents of all elements of a name.
fn elements(text: &str, name: &str) -> Vec<String> {
    let (open, close) = (format!("<{name}>"), format!("</{name}>"));
    let found = text.split(&open).skip(1).filter_map(|rest| rest.split_once(&close));
    found.map(|(content, _)| content.to_owned()).collect()
}

/// Lists until told to stop.
async fn watch(machines: Machines, first: usize, told: Told, stop: Arc<AtomicBool>) -> Result<usize> {
    let mut times = 0;
    while !stop.load(Ordering::Acquire) {
        let view = VIEWS[(first + times) % VIEWS.len()];
        let before = told.lock().clone();
        view.check(&before, &view.list(&machines, first + times).await?)?;
        times += 1;
    }
    Ok(times)
}

/// All keys of a bucket's versions, one for each version.
async fn versions(machines: &Machines) -> Result<Vec<String>> {
    let mut keys: Vec<String> = Vec::new();
    let mut marks = String::new();
    loop {
        let text = machines.get_s3(0, "/v", "versions", &format!("max-keys=200{marks}")).await?;
        keys.extend(elements(&text, "Key"));
        let next = |name| elements(&text, name).pop();
        let (Some(key), Some(version)) = (next("NextKeyMarker"), next("NextVersionIdMarker")) else {
            return Ok(keys);
        };
        marks = format!("&key-marker={}&version-id-marker={version}", key.replace('/', "%2F"));
    }
}

/// Writers and listers, and `meanwhile` when the listing has begun to split.
async fn storm(
    machines: &Machines,
    stores: &[&Store],
    meanwhile: impl AsyncFnOnce() -> Result<()>,
) -> Result<Told> {
    ensure!(machines.send(0, Method::PUT, "/c").await? == StatusCode::CREATED);
    let versioned = [("x-versions-enabled", "true")];
    let made = machines.clients[0].send(Method::PUT, "/v", &versioned, "").await?;
    ensure!(made.status == StatusCode::CREATED, "{made:?}");
    let (told, stop) = (Told::default(), Arc::new(AtomicBool::new(false)));
    let listers =
        [0, 1].map(|lister| tokio::spawn(watch(machines.clone(), 3 * lister, told.clone(), stop.clone())));
    let left = Arc::new(AtomicUsize::new(WRITERS));
    let writers = (0..WRITERS).map(|writer| {
        let (machines, told, left) = (machines.clone(), told.clone(), left.clone());
        tokio::spawn(async move {
            let written = write(machines, writer, told).await;
            left.fetch_sub(1, Ordering::AcqRel);
            written
        })
    });
    let writers: Vec<_> = writers.collect();
    while splits(stores)? == 0 && left.load(Ordering::Acquire) > 0 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    meanwhile().await?;
    for writer in writers {
        writer.await??;
    }
    stop.store(true, Ordering::Release);
    for lister in listers {
        ensure!(lister.await?? > 0, "nothing was listed meanwhile");
    }
    Ok(told)
}

/// How often machines have logged something.
fn logged(stores: &[&Store], words: &str) -> Result<usize> {
    let count = |store: &&Store| -> Result<usize> {
        Ok(std::fs::read_to_string(store.folder().join("log"))?.matches(words).count())
    };
    stores.iter().map(count).sum()
}

fn splits(stores: &[&Store]) -> Result<usize> {
    logged(stores, "added a listing shard")
}

fn count(answer: &Answer, name: &str) -> Result<usize> {
    Ok(answer.headers.get(name).with_context(|| format!("{name} in {answer:?}"))?.to_str()?.parse()?)
}

/// Waits until a container's totals, and its account's, are these.
async fn totals(machines: &Machines, in_container: usize, in_account: usize) -> Result<()> {
    let begun = Instant::now();
    loop {
        let head = |path: &str| machines.ask(0, Ask::Swift(Method::HEAD, path.to_owned()));
        let (container, account) = (head("/c").await?, head("").await?);
        let counts = (
            count(&container, "x-container-object-count")?,
            count(&container, "x-container-bytes-used")?,
            count(&account, "x-account-object-count")?,
        );
        if counts == (in_container, in_container, in_account) {
            return Ok(());
        }
        ensure!(begun.elapsed() < PATIENCE, "{counts:?} are counted of {in_container} and {in_account}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Every view at every machine.
async fn shows(machines: &Machines, live: &[&String]) -> Result<()> {
    for first in 0..machines.clients.len() {
        for view in VIEWS {
            let expected: BTreeSet<String> = live.iter().filter_map(|name| view.shows(name)).collect();
            ensure!(view.list(machines, first).await? == expected, "{view:?} at machine {first}");
        }
    }
    Ok(())
}

async fn delete(machines: &Machines, names: &[&String]) -> Result<()> {
    for (number, name) in names.iter().enumerate() {
        let status = machines.send(number, Method::DELETE, &format!("/c/{name}")).await?;
        ensure!(status == StatusCode::NO_CONTENT || machines.patient, "DELETE {name}: {status}");
    }
    Ok(())
}

/// After the storm: what is shown, totals, parts that become one again, and the containers' end.
async fn ends_right(machines: &Machines, stores: &[&Store], told: &Told) -> Result<()> {
    let told = told.lock().clone();
    let live: Vec<&String> = told.iter().filter(|(_, there)| **there).map(|(name, _)| name).collect();
    shows(machines, &live).await?;
    let versions = versions(machines).await?;
    let keys: BTreeSet<&String> = versions.iter().collect();
    ensure!(
        keys.into_iter().eq(told.keys()),
        "{} versions of {} names are shown",
        versions.len(),
        told.len()
    );
    // What was tried again may have two.
    ensure!(versions.len() == told.len() || machines.patient, "{} versions", versions.len());
    // A versioned name is a link, and counts beside its versions.
    totals(machines, live.len(), live.len() + told.len() + versions.len()).await?;
    ensure!(machines.get(0, "").await? == "c\nv\n", "the account shows more than the containers");
    let refused = machines.send(0, Method::DELETE, "/c").await?;
    ensure!(refused == StatusCode::CONFLICT, "it was deleted with objects in it: {refused}");
    let (few, others) = live.split_at(40);
    delete(machines, others).await?;
    let begun = Instant::now();
    while logged(stores, "merged two shard ranges")? == 0 {
        ensure!(begun.elapsed() < PATIENCE, "no parts are merged");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    shows(machines, few).await?;
    totals(machines, few.len(), few.len() + told.len() + versions.len()).await?;
    delete(machines, few).await?;
    let begun = Instant::now();
    loop {
        let status = machines.clients[0].delete("/c").await?;
        if status == StatusCode::NO_CONTENT {
            break;
        }
        // A part of it may be moving.
        ensure!(status == StatusCode::SERVICE_UNAVAILABLE && begun.elapsed() < PATIENCE, "{status}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    ensure!(machines.clients[0].get("/c").await?.status == StatusCode::NOT_FOUND);
    ensure!(machines.send(0, Method::PUT, "/c").await? == StatusCode::CREATED);
    ensure!(machines.send(0, Method::PUT, "/c/zzz").await? == StatusCode::CREATED);
    for first in 0..machines.clients.len() {
        ensure!(machines.get(first, "/c").await? == "zzz\n");
    }
    Ok(())
}

/// Waits for splits that the writers have outrun. A part is looked at when it changes, so names are written again.
async fn has_split(machines: &Machines, stores: &[&Store], told: &Told, times: usize) -> Result<()> {
    let (begun, told) = (Instant::now(), told.lock().clone());
    let mut names = told.iter().filter(|(_, there)| **there).cycle();
    while splits(stores)? < times {
        ensure!(begun.elapsed() < PATIENCE, "it has split {} times", splits(stores)?);
        let Some((name, _)) = names.next() else { bail!("nothing is written") };
        for method in [Method::DELETE, Method::PUT] {
            machines.send(0, method, &format!("/c/{name}")).await?;
        }
    }
    Ok(())
}

/// A listing is split early, and what is left undone by others is finished soon.
fn small(config: String) -> String {
    let small = format!("listing_rows = {ROWS}");
    config.replacen("listing_rows = 1000000", &small, 1)
}

fn configure(store: &mut Store, change: impl FnOnce(String) -> String) -> Result<()> {
    store.stop()?;
    store.configure(change)?;
    store.restart().map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listing_splits_while_clients_write_and_list_it() -> Result<()> {
    let mut store = Store::start()?;
    configure(&mut store, small)?;
    let machines = Machines::of(&[&store], false).await?;
    let told = storm(&machines, &[&store], async || Ok(())).await?;
    has_split(&machines, &[&store], &told, 6).await?;
    ends_right(&machines, &[&store], &told).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listing_splits_in_a_cluster_of_which_a_machine_dies_meanwhile() -> Result<()> {
    let (cluster, [mut first, mut second, mut third]) = Cluster::of_three()?;
    for store in [&mut first, &mut second, &mut third] {
        configure(store, small)?;
    }
    // Before that a partition may have no majority without the one that dies.
    cluster.wait("n1", |status| settled(status, 3))?;
    let machines = Machines::of(&[&first, &second, &third], true).await?;
    let dies = Mutex::new(third);
    let told = storm(&machines, &[&first, &second], async || dies.lock().kill()).await?;
    has_split(&machines, &[&first, &second], &told, 3).await?;
    let mut third = dies.into_inner();
    third.restart()?;
    let machines = Machines::of(&[&first, &second, &third], true).await?;
    ends_right(&machines, &[&first, &second, &third], &told).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_account_is_emptied_of_listings_that_are_split() -> Result<()> {
    let mut store = Store::start()?;
    configure(&mut store, |text| small(text).replacen("recent = 604800", "recent = 0", 1))?;
    let machines = Machines::of(&[&store], false).await?;
    ensure!(machines.send(0, Method::PUT, "/c").await? == StatusCode::CREATED);
    for number in 0..3 * ROWS {
        let status = machines.send(0, Method::PUT, &format!("/c/{number:04}")).await?;
        ensure!(status == StatusCode::CREATED, "{status}");
    }
    let begun = Instant::now();
    while splits(&[&store])? == 0 {
        ensure!(begun.elapsed() < PATIENCE, "it is not split");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    ensure!(machines.send(0, Method::DELETE, "").await? == StatusCode::NO_CONTENT);
    // Until it is empty, it is refused.
    loop {
        match machines.send(0, Method::PUT, "").await?.as_u16() {
            201 => break,
            403 => ensure!(begun.elapsed() < PATIENCE, "it is not emptied"),
            other => bail!("PUT: {other}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    ensure!(machines.send(0, Method::PUT, "/c").await? == StatusCode::CREATED);
    ensure!(machines.send(0, Method::PUT, "/c/again").await? == StatusCode::CREATED);
    ensure!(machines.get(0, "/c").await? == "again\n");
    Ok(())
}
