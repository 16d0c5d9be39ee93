//! A gateway's periodic work: its heartbeat, its certificate, and the effects of revocations.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use kodiak_service::{Error, Result, heartbeat};
use parking_lot::Mutex;
use tokio::net::lookup_host;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::authority::{GATEWAY_NAME, Kind};
use super::gateway::{Shared, server_config};
use super::peers::Peer;
use super::protocol::{self, HostKey};
use super::store::{self, Identity};
use super::{connection, revocations, tls};

/// How soon the connections of a removed host, and superseded sessions, are cut.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// A conductor without its database for this long sends its hosts to another.
const OUTAGE: Duration = Duration::from_secs(15);
/// A gateway without its database for this long asks the others for revocations, and repeats that as often.
const FALLBACK_INTERVAL: Duration = Duration::from_secs(3);
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(5);
const CERTIFICATE_INTERVAL: Duration = Duration::from_secs(24 * 3600);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns when `stop` is set.
pub async fn run(shared: &Shared, stop: &watch::Receiver<bool>) {
    let (last_sweep, removed) = (Mutex::new(Instant::now()), Mutex::new(HashSet::new()));
    let renew = || std::future::ready(server_config(&shared.authority).map(|new| *shared.tls.lock() = new));
    tokio::join!(
        heartbeat::every("gateway heartbeat", heartbeat::INTERVAL, stop.clone(), || register(shared)),
        heartbeat::every("gateway revocations", SWEEP_INTERVAL, stop.clone(), || sweep(shared, &last_sweep)),
        heartbeat::every("gateway confirmations", SWEEP_INTERVAL, stop.clone(), || confirm(
            shared,
            &last_sweep
        )),
        heartbeat::every("gateway fallback", FALLBACK_INTERVAL, stop.clone(), || ask_others(
            shared,
            &last_sweep
        )),
        heartbeat::every("gateway network", heartbeat::INTERVAL, stop.clone(), || update_network(
            shared, &removed
        )),
        heartbeat::every("gateway certificate", CERTIFICATE_INTERVAL, stop.clone(), renew),
    );
}

pub async fn register(shared: &Shared) -> Result<()> {
    shared.given.db.group(shared.own.clone(), |own, db| Box::pin(store::register(db, own))).await?;
    let mut others = store::gateways(&mut *shared.given.db.read().await?).await?;
    others.retain(|other| other.address != shared.own.address);
    *shared.others.lock() = others;
    Ok(())
}

async fn identities(shared: &Shared) -> Result<Vec<Identity>> {
    store::identities(&mut *shared.given.db.read().await?).await
}

async fn sweep(shared: &Shared, last_sweep: &Mutex<Instant>) -> Result<()> {
    // Listed before the query, which is then newer than each peer's certificate.
    let peers = shared.peers.all();
    let identities = match identities(shared).await {
        Ok(identities) => identities,
        Err(error) => {
            if last_sweep.lock().elapsed() > OUTAGE {
                let sessions = peers.iter().filter(|peer| peer.session.load(Ordering::Relaxed) != 0);
                sessions.for_each(|peer| peer.cut.notify_one());
            }
            return Err(error);
        }
    };
    *last_sweep.lock() = Instant::now();
    let by_name: HashMap<&str, &Identity> = identities.iter().map(|it| (it.name.as_str(), it)).collect();
    for peer in peers.iter().filter(|peer| peer.subject.kind == Kind::Host) {
        let session = peer.session.load(Ordering::Relaxed);
        let is_current = by_name.get(peer.subject.name.as_str()).is_some_and(|identity| {
            identity.has_key(&peer.subject.key_digest) && (session == 0 || session >= identity.session)
        });
        if !is_current {
            peer.cut.notify_one();
        }
    }
    metrics::gauge!("kodiak_compute_gateway_connections").set(peers.len() as f64);
    Ok(())
}

/// Confirms removals after a sweep that began later. The periodic sweep is separate, so it never waits for a write.
async fn confirm(shared: &Shared, last_sweep: &Mutex<Instant>) -> Result<()> {
    let mut pending = revocations::pending(&mut *shared.given.db.read().await?).await?;
    pending.retain(|it| it.gateway == shared.own.address);
    if pending.is_empty() {
        return Ok(());
    }
    sweep(shared, last_sweep).await?;
    let mut db = shared.given.db.write().await?;
    for done in &pending {
        revocations::confirm(&mut db, done).await?;
    }
    db.commit().await?;
    Ok(())
}

/// Call when every connection is closed.
pub async fn record_stop(shared: &Shared) -> Result<()> {
    let mut db = shared.given.db.write().await?;
    revocations::mark_stopped(&mut db, &shared.own.address).await?;
    db.commit().await?;
    Ok(())
}

/// Cuts the hosts that another gateway reports as revoked. Without a response it cuts none, so guests keep their disks.
/// It runs beside [`sweep`], whose query can hang.
async fn ask_others(shared: &Shared, last_sweep: &Mutex<Instant>) -> Result<()> {
    if last_sweep.lock().elapsed() < FALLBACK_INTERVAL {
        return Ok(());
    }
    let key = |peer: &Peer| {
        (peer.subject.kind == Kind::Host)
            .then(|| (peer.subject.name.clone(), peer.subject.key_digest.clone()))
    };
    let keys: HashSet<HostKey> = shared.peers.all().iter().filter_map(|peer| key(peer)).collect();
    let keys = &Vec::from_iter(keys);
    let tls = &tls::client(&shared.authority.pem, &shared.authority.issue(Kind::Node, GATEWAY_NAME)?)?;
    let ask = |address: String| async move {
        for keys in keys.chunks(protocol::MAX_KEYS) {
            let stream = connection::connect(&address, tls.clone()).await?;
            let request = connection::json_request(protocol::REVOKED, &keys)?;
            let revoked: HashSet<HostKey> = connection::call(stream, request).await?;
            for peer in shared.peers.all() {
                if key(&peer).is_some_and(|key| revoked.contains(&key)) {
                    peer.cut.notify_one();
                }
            }
        }
        Ok(())
    };
    let others = shared.others.lock().clone();
    let asked = others.into_iter().map(|other| connection::within(FALLBACK_TIMEOUT, ask(other.address)));
    join_all(asked).await.into_iter().reduce(Result::or).unwrap_or(Ok(()))
}

/// Keeps guests away from gateways and hosts, and takes removed hosts out of the built-in OVN. `removed` holds the name and
/// final epoch of those that are out.
async fn update_network(shared: &Shared, removed: &Mutex<HashSet<(String, i64)>>) -> Result<()> {
    let host = &shared.given.host;
    let gateways = store::gateways(&mut *shared.given.db.read().await?).await?;
    let (enrolled, revoked): (Vec<Identity>, Vec<Identity>) =
        identities(shared).await?.into_iter().partition(|identity| identity.key_digest.is_some());
    let mut addresses: Vec<IpAddr> =
        enrolled.iter().filter_map(|it| it.address.as_ref()?.parse().ok()).collect();
    for gateway in gateways {
        if let Ok(Ok(found)) = timeout(LOOKUP_TIMEOUT, lookup_host(gateway.address)).await {
            addresses.extend(found.map(|address| address.ip()));
        }
    }
    host.protect(addresses).map_err(Error::internal)?;
    if host.instance().is_none() || !host.holds_ovn_lease() {
        return Ok(());
    }
    for identity in revoked {
        let removal = (identity.name, identity.session);
        let is_done = removed.lock().contains(&removal);
        // A control node may have taken the name.
        if !is_done && is_free(shared, &removal.0).await? {
            host.remove_chassis(&removal.0).await.map_err(Error::internal)?;
        }
        removed.lock().insert(removal);
    }
    Ok(())
}

async fn is_free(shared: &Shared, name: &str) -> Result<bool> {
    let mut db = shared.given.db.read().await?;
    match crate::store::hosts::check_name_is_free(&mut db, name).await {
        Err(Error::Conflict(_)) => Ok(false),
        checked => checked.map(|()| true),
    }
}
