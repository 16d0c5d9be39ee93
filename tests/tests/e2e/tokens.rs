//! Tokens are good on every machine of a cluster that has the user, and nowhere else.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use kodiak_tests::{Client, Store};

use crate::cluster::{Cluster, settled};

/// What a machine says to a token.
async fn says(machine: &Store, token: &str) -> Result<StatusCode> {
    let client = Client::log_in(machine).await?.with_token(token);
    Ok(client.send(Method::HEAD, "/c", &[], Bytes::new()).await?.status)
}

#[tokio::test]
async fn a_token_is_good_on_all_machines_and_after_a_restart() -> Result<()> {
    let (cluster, mut machines) = Cluster::of(2, &[])?;
    cluster.wait("n1", |status| settled(status, 2))?;
    let [first, second] = machines.as_mut_slice() else { unreachable!("two were asked for") };
    let client = Client::log_in(first).await?;
    let token = client.token().to_owned();
    ensure!(token.starts_with("AUTH_tk") && token.len() < 128, "{token}");
    ensure!(client.put("/c", Bytes::new()).await? == StatusCode::CREATED);
    ensure!(says(second, &token).await? == StatusCode::NO_CONTENT, "another machine takes it");
    ensure!(client.expires() == 86_400, "it is good for {} s", client.expires());

    first.stop()?;
    first.restart()?;
    ensure!(says(first, &token).await? == StatusCode::NO_CONTENT, "it outlives a restart");
    ensure!(says(second, &token).await? == StatusCode::NO_CONTENT);

    let mut forged = token.clone().into_bytes();
    let last = forged.len() - 10;
    forged[last] = if forged[last] == b'A' { b'B' } else { b'A' };
    for bad in [&String::from_utf8(forged)?, &token[..token.len() - 1], "AUTH_tk", "AUTH_tk00112233", ""] {
        for machine in [&*first, &*second] {
            ensure!(says(machine, bad).await? == StatusCode::UNAUTHORIZED, "`{bad}` is taken");
        }
    }
    // Another cluster's, of a user of the same name.
    let stranger = Store::start()?;
    let foreign = Client::log_in(&stranger).await?.token().to_owned();
    ensure!(says(first, &foreign).await? == StatusCode::UNAUTHORIZED, "a foreign token is taken");

    // Tokens from now on live for a second; the old one does not change.
    first.configure(|text| text.replace("\ntoken_life = 86400\n", "\ntoken_life = 1\n"))?;
    first.stop()?;
    first.restart()?;
    let short = Client::log_in(first).await?.token().to_owned();
    let begun = Instant::now();
    while says(second, &short).await? != StatusCode::UNAUTHORIZED {
        ensure!(begun.elapsed() < Duration::from_secs(120), "it does not end");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    ensure!(says(first, &short).await? == StatusCode::UNAUTHORIZED);
    ensure!(says(first, &token).await? == StatusCode::NO_CONTENT);

    // A user's new key ends it, where the key is new; the status says who is different.
    let status = cluster.status("n1")?;
    let other = |status: &serde_json::Value, at: usize| status["members"][at]["other_users"].clone();
    ensure!(other(&status, 0) == false && other(&status, 1) == false, "{status:#}");
    let key = second.endpoints().swift.key.clone();
    second.configure(|text| text.replace(&format!("\nkey = \"{key}\""), "\nkey = \"another\""))?;
    second.stop()?;
    second.restart()?;
    ensure!(says(second, &token).await? == StatusCode::UNAUTHORIZED, "the old key's token is taken");
    ensure!(says(first, &token).await? == StatusCode::NO_CONTENT);
    let status = cluster.wait("n1", |status| status["members"][1]["up"] == true)?;
    ensure!(other(&status, 0) == false && other(&status, 1) == true, "{status:#}");
    Ok(())
}
