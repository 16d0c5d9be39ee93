//! The node's side of the command socket.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

use crate::audit;
use crate::cleanup::Confirmation;
use crate::command::Prepared;
use crate::config::settings::Settings;
use crate::local::{Contents, Line, Request, Status, socket_name};
use crate::object_plane::devices::Devices;
use crate::object_plane::member;
use crate::output::redirect::{Caller, Event};
use crate::root_key;
use crate::running_node::RunningNode;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_REQUEST: u64 = 512 << 10;

/// Another user can take the name first. That must not keep the node from starting.
pub fn bind(settings: &Settings) -> Option<UnixListener> {
    let bound = UnixListener::bind(format!("\0{}", socket_name(settings)));
    bound
        .inspect_err(
            |error| tracing::warn!(%error, "`kodiak status` and `kodiak device` cannot reach this node"),
        )
        .ok()
}

/// Serves the node's own user and root.
pub async fn serve(
    listener: Option<UnixListener>,
    running: &Arc<RunningNode>,
    devices: &Devices<'_>,
) -> Infallible {
    let Some(listener) = listener else { std::future::pending::<!>().await };
    let (mut requests, allowed) = (FuturesUnordered::new(), [0, rustix::process::geteuid().as_raw()]);
    loop {
        tokio::select! {
            Some(()) = requests.next() => {}
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) if stream.peer_cred().is_ok_and(|peer| allowed.contains(&peer.uid())) => {
                    requests.push(respond(stream, running, devices));
                }
                Ok(_) => {}
                Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            }
        }
    }
}

async fn respond(mut stream: UnixStream, running: &Arc<RunningNode>, devices: &Devices<'_>) {
    let result = match receive(&mut stream).await {
        Ok((user, Request::Command)) => return drop(serve_command(stream, running, user).await),
        Ok((_, Request::OnBehalfOf(user, request))) => {
            perform(&mut stream, running, devices, &user, *request).await
        }
        Ok((user, request)) => perform(&mut stream, running, devices, &user, request).await,
        Err(error) => Err(error),
    };
    // A caller that has gone needs no response.
    let _ =
        send(&mut stream, &result.map_or_else(|error| Line::Failed(format!("{error:#}")), Line::Done)).await;
}

/// Returns the caller's name in the audit trail, and the next line that it has sent.
async fn receive<T: DeserializeOwned>(stream: &mut UnixStream) -> Result<(String, T)> {
    let mut line = String::new();
    BufReader::new((&mut *stream).take(MAX_REQUEST)).read_line(&mut line).await?;
    Ok((format!("uid:{}", stream.peer_cred()?.uid()), serde_json::from_str(&line)?))
}

async fn send(stream: &mut UnixStream, line: &impl Serialize) -> Result<()> {
    Ok(stream.write_all((serde_json::to_string(line)? + "\n").as_bytes()).await?)
}

/// The caller sends the command only after the greeting, so a node that was hung does not run it late.
async fn serve_command(mut stream: UnixStream, running: &RunningNode, user: String) -> Result<()> {
    send(&mut stream, &Line::Done(running.commands.greeting())).await?;
    let (_, request) = receive(&mut stream).await?;
    let caller = Caller { user, address: None, admin_key: None };
    let mut events = match Prepared::new(request) {
        Ok(command) => running.commands.start(command, caller),
        Err(error) => return send(&mut stream, &Event::Error { message: format!("{error:#}") }).await,
    };

    loop {
        tokio::select! {
            _ = stream.read_u8() => return Ok(()),
            event = events.next() => match event {
                Some(event) => send(&mut stream, &event).await?,
                None => return Ok(()),
            }
        }
    }
}

async fn perform(
    stream: &mut UnixStream,
    running: &Arc<RunningNode>,
    devices: &Devices<'_>,
    user: &str,
    request: Request,
) -> Result<Value> {
    Ok(match request {
        Request::Command | Request::OnBehalfOf(..) => bail!("this request cannot be nested"),
        Request::Status => {
            let node = running.node.clone();
            let holdings = tokio::task::spawn_blocking(move || node.holdings()).await??;
            let rings = running.inventory.lock().rings.clone();
            let devices = member::rooms(&running.node);
            json!(Status { devices, holdings, report: running.report(), rings, ..Status::default() })
        }
        Request::Survey(scope) => json!(running.probe.survey(&scope).await),
        Request::Stock => json!(running.stock().await?),
        Request::Facts => json!(running.facts().await),
        Request::Transfers => crate::health::Transfers::reports(&running.losses.store).await?,
        Request::Moves => json!(crate::health::moves::reports(&running.losses.store).await?),
        Request::EmptiedPolicies => json!(emptied_policies(devices).await),
        Request::Check { deep } => check(stream, running, deep).await?,
        Request::Contents => json!(contents(devices).await?),
        Request::Checkpoint => {
            let Some(checkpoints) = running.checkpoints.get().cloned() else {
                bail!(
                    "this node writes no checkpoints. Start it with [checkpoint], the api role and a working database"
                )
            };
            let head = tokio::spawn(checkpoints.create()).await?;
            audit::record_command(user, ("CreateCheckpoint", String::new()), head.as_ref().map(|_| true))
                .await;
            json!(head?)
        }
        Request::PendingSettings => json!(running.reloader.pending_changes(devices.settings()).await?),
        Request::Reload => {
            let changes = running.reloader.reload(devices.settings()).await;
            audit::record_command(user, ("ReloadSettings", String::new()), changes.as_ref().map(|_| true))
                .await;
            json!(changes?)
        }
        Request::RootKey(order) => {
            let is_change = order.use_configured || order.end_old.is_some();
            let summary = root_key::exchange::command(running.root_key_exchange(), order).await;
            if is_change {
                audit::record_command(user, ("ChangeRootKey", String::new()), summary.as_ref().map(|_| true))
                    .await;
            }
            json!(summary?)
        }
        Request::ConfirmClock => {
            running.time.confirm();
            audit::record_command(user, ("ConfirmClock", String::new()), Ok(true)).await;
            json!(running.time.problem())
        }
        Request::ConfirmCleanup => json!(confirm_cleanup(running, user).await?),
        Request::Record { action, resource, has_failed } => {
            let error = anyhow::anyhow!("the command failed");
            audit::record_command(user, (&action, resource), if has_failed { Err(&error) } else { Ok(true) })
                .await;
            Value::Null
        }
        Request::Device(folder, change) => {
            let described = audit::describe_device_change(&change);
            let moving = devices.change(folder, change).await;
            audit::record_command(user, described, moving.as_ref().map(|partitions| *partitions == 0)).await;
            json!(moving?)
        }
    })
}

async fn confirm_cleanup(running: &RunningNode, user: &str) -> Result<Vec<Confirmation>> {
    let confirmed = running.confirm_cleanup().await;
    audit::record_command(user, ("ConfirmCleanup", String::new()), confirmed.as_ref().map(|_| true)).await;
    confirmed
}

async fn emptied_policies(Devices { store, .. }: &Devices<'_>) -> Vec<u16> {
    let policies = timeout(LOOKUP_TIMEOUT, store.emptied_policies()).await.unwrap_or_default();
    policies.into_iter().map(|policy| policy.0).collect()
}

async fn contents(Devices { store, .. }: &Devices<'_>) -> Result<Contents> {
    // Without a quorum only the first policy is known. `kodiak status` later names any other that falls short.
    let policies = timeout(LOOKUP_TIMEOUT, store.internal_policies(crate::object_plane::ACCOUNT)).await;
    let policies =
        policies.into_iter().flatten().flatten().map(|policy| policy.0.into()).chain([0]).collect();
    let is_upgraded = timeout(LOOKUP_TIMEOUT, store.members_are_upgraded()).await.unwrap_or(false);
    Ok(Contents { internal_policies: policies, is_upgraded })
}

async fn check(stream: &mut UnixStream, running: &RunningNode, deep: bool) -> Result<Value> {
    let (found, mut findings) = tokio::sync::mpsc::channel(64);
    let search = async move { Ok(running.losses.check(deep, Some(&found)).await) };
    let forward = async {
        loop {
            tokio::select! {
                _ = stream.read_u8() => bail!("the command was interrupted"),
                finding = findings.recv() => match finding {
                    Some(finding) => send(stream, &Line::<()>::Found(finding)).await?,
                    None => return Ok(()),
                }
            }
        }
    };
    let (mut inspection, ()) = tokio::try_join!(search, forward)?;
    inspection.findings.clear();
    Ok(json!(inspection))
}
