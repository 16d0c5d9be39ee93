//! Tokens that are not good, attempts to learn who there is, and keys that change while everybody works.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use http::{Method, StatusCode};
use kodiak_identity::Settings;
use kodiak_service::testing::on_each_database;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::cloud::{Cloud, PASSWORD, on_each_cloud};

/// How long a test waits for what takes some time.
const PATIENCE: Duration = Duration::from_secs(60);
/// How many logins may wait for a password hash.
const HASH_QUEUE: usize = 256;

#[tokio::test]
async fn a_token_of_another_cluster_or_a_piece_of_one_is_worth_nothing() {
    on_each_cloud(async |cloud| {
        let own = cloud.admin().await;
        on_each_cloud(async |other| {
            let foreign = other.admin().await;
            let pieces = (0..own.len()).step_by(9).map(|length| own[..length].to_owned());
            let longer = [format!("{own}AAAA"), format!("{own}{foreign}"), "A".repeat(9000)];
            for token in pieces.chain(longer).chain([foreign.clone()]) {
                let asked = cloud.get("/v3/users", &token).await;
                assert_eq!(asked.status, StatusCode::UNAUTHORIZED, "{token}");
                if !token.is_empty() {
                    let subject = (own.as_str(), token.as_str());
                    let asked = cloud.ask_about(Method::GET, "/v3/auth/tokens", subject, Value::Null).await;
                    assert_eq!(asked.status, StatusCode::NOT_FOUND, "{token}");
                }
                let identity = json!({ "methods": ["token"], "token": { "id": token } });
                let by_token = json!({ "auth": { "identity": identity } });
                let login = cloud.ask(Method::POST, "/v3/auth/tokens", "", by_token).await;
                assert!(login.token.is_none() && login.status.is_client_error(), "{token}");
            }
        })
        .await;
    })
    .await;
}

#[tokio::test]
async fn a_token_ends_and_only_services_that_ask_for_it_see_it_then() {
    on_each_database(async |db| {
        let cloud = Cloud::with(db, Settings { token_life: 1, ..Default::default() }).await;
        let old = cloud.admin().await;
        let begun = Instant::now();
        while cloud.get("/v3/users", &old).await.status == StatusCode::OK {
            assert!(begun.elapsed() < PATIENCE, "it never ends");
        }
        let path = "/v3/auth/tokens";
        for (path, status) in
            [(path.to_owned(), StatusCode::NOT_FOUND), (format!("{path}?allow_expired=1"), StatusCode::OK)]
        {
            // Tokens of that one live long.
            let admin = cloud.another_instance().await.admin().await;
            let asked = cloud.ask_about(Method::GET, &path, (&admin, &old), Value::Null).await;
            assert_eq!(asked.status, status, "{path}");
        }
    })
    .await;
}

fn with_one_hashing_thread(test: impl AsyncFn(Cloud)) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(1).build();
    runtime.unwrap().block_on(on_each_cloud(test));
}

/// Occupies the one hashing thread until the result is dropped.
fn pause_hashing() -> std::sync::mpsc::Sender<()> {
    let (sender, receiver) = std::sync::mpsc::channel();
    tokio::task::spawn_blocking(move || receiver.recv());
    sender
}

/// A refusal that skipped the hash would be faster, and reveal which users exist. `bench/identity/timing` compares
/// the response times.
#[test]
fn every_refused_login_waits_for_a_password_hash() {
    with_one_hashing_thread(async |cloud| {
        let admin = cloud.admin().await;
        cloud.make(&admin, "users", "user", json!({ "name": "known", "password": "right" })).await;
        cloud.make(&admin, "users", "user", json!({ "name": "without" })).await;
        let refusal = cloud.login("known", "wrong", Value::Null).await.body;
        for name in ["known", "without", "unknown"] {
            // The first response is for the login that overflows the queue.
            let paused = pause_hashing();
            let mut logins: FuturesUnordered<_> =
                (0..=HASH_QUEUE).map(|_| cloud.login(name, "wrong", Value::Null)).collect();
            assert_eq!(logins.next().await.unwrap().status, StatusCode::SERVICE_UNAVAILABLE, "{name}");
            drop(paused);
            while let Some(response) = logins.next().await {
                assert_eq!((response.status, &response.body), (StatusCode::UNAUTHORIZED, &refusal), "{name}");
            }
        }
    });
}

/// The number of the key that sealed a token: see `tokens/claims.rs`.
fn key(token: &str) -> u32 {
    let bytes = URL_SAFE_NO_PAD.decode(token).unwrap();
    u32::from_be_bytes(bytes[1..5].try_into().unwrap())
}

/// The token with the number of another key.
fn forged(token: &str, key: u32) -> String {
    let mut bytes = URL_SAFE_NO_PAD.decode(token).unwrap();
    bytes[1..5].copy_from_slice(&key.to_be_bytes());
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Lets a cloud whose `key_life` is 0 make a new key and seal with it.
async fn change_key(cloud: &Cloud) {
    let before = key(&cloud.admin().await);
    let (stop, stopped) = watch::channel(false);
    let upkeep = tokio::spawn(cloud.identity.clone().background(stopped));
    let begun = Instant::now();
    while key(&cloud.admin().await) == before {
        assert!(begun.elapsed() < PATIENCE, "the key stays");
    }
    stop.send(true).unwrap();
    upkeep.await.unwrap();
}

#[tokio::test]
async fn all_who_come_at_once_with_a_new_key_are_let_in() {
    on_each_database(async |db| {
        let cloud = Cloud::with(db, Settings { key_life: 0, ..Default::default() }).await;
        let (elsewhere, old) = (cloud.another_instance().await, cloud.admin().await);
        change_key(&cloud).await;
        let new = cloud.admin().await;
        // As one that is in use it has just read the events, or they would wait for those one after the other.
        assert!(elsewhere.identity.verify(&old).await.is_ok());
        let checks = join_all((0..16).map(|_| elsewhere.identity.verify(&new))).await;
        assert_eq!(checks.iter().filter(|check| check.is_err()).count(), 0, "are refused");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_session_is_lost_while_keys_change_under_load() {
    on_each_database(async |db| {
        // Each time somebody looks after the keys, a new one is due.
        let cloud = Cloud::with(db, Settings { key_life: 0, ..Default::default() }).await;
        let elsewhere = cloud.another_instance().await;
        let (first, done) = (cloud.admin().await, AtomicBool::new(false));
        let work = async {
            let mut made_up = 1_000_000;
            let mut sessions = vec![first.clone()];
            while !done.load(Ordering::Relaxed) {
                // Whoever sends keys that there are not must not keep others from finding new ones.
                made_up += 1;
                assert!(elsewhere.identity.verify(&forged(&first, made_up)).await.is_err());
                let token = cloud.admin().await;
                for token in sessions.iter().chain([&token]) {
                    assert!(elsewhere.identity.verify(token).await.is_ok(), "key {}", key(token));
                    assert!(cloud.identity.verify(token).await.is_ok(), "key {}", key(token));
                }
                if sessions.iter().all(|known| key(known) != key(&token)) {
                    sessions.push(token);
                }
            }
        };
        let rotate = async {
            for _ in 0..3 {
                change_key(&cloud).await;
            }
            done.store(true, Ordering::Relaxed);
        };
        tokio::join!(work, rotate);
    })
    .await;
}

#[tokio::test]
async fn a_revoked_token_is_not_shown_to_anybody_after_its_end_either() {
    on_each_database(async |db| {
        let settings = Settings { token_life: 4, key_life: 0, ..Default::default() };
        let cloud = Cloud::with(db, settings).await;
        let revoked = cloud.admin().await;
        cloud.identity.revoke(&revoked).await.unwrap();
        let kept = cloud.admin().await;
        let begun = Instant::now();
        while cloud.identity.verify(&kept).await.is_ok() {
            assert!(begun.elapsed() < PATIENCE, "it never ends");
        }
        // What is over is forgotten after a new key was made.
        change_key(&cloud).await;
        let elsewhere = cloud.another_instance().await;
        for (token, status) in [(&kept, StatusCode::OK), (&revoked, StatusCode::NOT_FOUND)] {
            for cloud in [&cloud, &elsewhere] {
                let admin = elsewhere.admin().await;
                let path = "/v3/auth/tokens?allow_expired=1";
                let asked = cloud.ask_about(Method::GET, path, (&admin, token), Value::Null).await;
                assert_eq!(asked.status, status);
            }
        }
    })
    .await;
}

#[tokio::test]
async fn with_new_keys_everybody_logs_in_again_everywhere() {
    on_each_cloud(async |cloud| {
        let elsewhere = cloud.another_instance().await;
        let old = cloud.admin().await;
        assert!(elsewhere.identity.verify(&old).await.is_ok());
        cloud.identity.end_all_tokens().await.unwrap();
        assert!(cloud.identity.verify(&old).await.is_err());
        let begun = Instant::now();
        while elsewhere.identity.verify(&old).await.is_ok() {
            assert!(begun.elapsed() < PATIENCE, "it is good elsewhere");
            tokio::task::yield_now().await;
        }
        let new = elsewhere.admin().await;
        assert!(cloud.identity.verify(&new).await.is_ok() && elsewhere.identity.verify(&new).await.is_ok());
    })
    .await;
}

/// One thread serves here: if it checked a password, nobody else would get a turn before it has checked all of them.
#[test]
fn a_burst_of_log_ins_keeps_no_token_check_waiting() {
    with_one_hashing_thread(async |cloud| {
        let (token, over) = (cloud.admin().await, AtomicBool::new(false));
        let paused = pause_hashing();
        let burst = async {
            let logins = (0..64).map(|_| cloud.login("admin", PASSWORD, Value::Null));
            let statuses: Vec<_> = join_all(logins).await.into_iter().map(|login| login.status).collect();
            over.store(true, Ordering::Relaxed);
            assert_eq!(statuses, vec![StatusCode::CREATED; 64]);
        };
        let checks = async {
            for _ in 0..1_000 {
                assert!(cloud.identity.verify(&token).await.is_ok());
                tokio::task::yield_now().await;
            }
            assert!(!over.load(Ordering::Relaxed), "the log-ins were done first");
            drop(paused);
        };
        tokio::join!(burst, checks);
    });
}
