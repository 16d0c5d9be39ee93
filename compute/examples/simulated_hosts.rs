//! Runs many joined hosts in one process, on libvirt's test driver. `bench/compute/hosts` uses it.
//!
//! ```sh
//! KODIAK_DATABASE=postgres://... simulated_hosts FOLDER COUNT
//! ```
//!
//! Each host has its own key, certificate and stream. The database is used only to issue the join tokens. The hosts run
//! until standard input is closed.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_auth::Secret;
use kodiak_compute::{Driver, HostAgent, HostClient, HostSettings, Hosts, join_host};
use kodiak_service::db::{Database, DatabaseSettings};
use tokio::sync::watch;

const JOINS_AT_ONCE: usize = 4;

async fn join(hosts: &Hosts, parent: &Path, number: usize) -> Result<HostAgent, Box<dyn Error>> {
    let name = format!("host-{number}");
    let folder = parent.join(&name);
    std::fs::create_dir_all(&folder)?;
    let credentials = folder.join("credentials");
    join_host(&hosts.token(&name, Duration::from_secs(600)).await?, &credentials).await?;
    let mut settings = HostSettings::default();
    settings.hypervisor.driver = Driver::Test;
    settings.resolve_paths(&folder);
    Ok(HostAgent::open(settings, HostClient::open(&credentials)?)?)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let ([folder, count], Ok(url)) = (&arguments[..], std::env::var("KODIAK_DATABASE")) else {
        return Err("usage: KODIAK_DATABASE=URL simulated_hosts FOLDER COUNT".into());
    };
    let (folder, count) = (PathBuf::from(folder), count.parse::<usize>()?);
    let database =
        Database::open(&DatabaseSettings { url: Some(Secret::new(url)), ..Default::default() }).await?;
    let hosts = Hosts::new(database.clone());
    let joins = stream::iter(0..count).map(|number| join(&hosts, &folder, number));
    let agents: Vec<HostAgent> = joins.buffer_unordered(JOINS_AT_ONCE).try_collect().await?;
    database.close().await;
    println!("joined");

    let (_running, stop) = watch::channel(false);
    for agent in agents {
        tokio::spawn(agent.run(stop.clone()));
    }
    tokio::task::spawn_blocking(|| std::io::copy(&mut std::io::stdin(), &mut std::io::sink())).await??;
    Ok(())
}
