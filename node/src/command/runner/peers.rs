//! What the runners of a cluster ask each other.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use futures_util::future::join_all;
use kodiak_cluster::Member;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::mpsc::Sender;

use super::{Events, Runner, Running};
use crate::command::{Prepared, Request};
use crate::config::public_name::published;
use crate::output::redirect::{Caller, Event};
use crate::output::with_causes;
use crate::profile::PUBLIC_URL;
use crate::query::Query;

/// A member that has not asked for a command's events for this long has left.
const POLL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the members' addresses are used before they are asked for again.
const ADDRESS_LIFETIME: Duration = Duration::from_secs(60);
/// The same, while some member has no known address. It may have just joined.
const INCOMPLETE_ADDRESS_LIFETIME: Duration = Duration::from_secs(1);
/// How long a hung member can delay a command that asks for its address.
const ADDRESS_TIMEOUT: Duration = Duration::from_millis(500);

/// The response is the result, or the text of an error.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Question {
    /// The result is a number for [`Question::Poll`].
    Start(Request, Caller),
    /// The result is the next events, and is empty after the last.
    Poll(u64),
    /// The caller has left.
    Leave(u64),
    Running,
    /// The result is the member's S3 URL, if it has the proxy role.
    Address,
    SyncKeys,
}

/// A command that this node runs for another member.
struct Served {
    events: Arc<tokio::sync::Mutex<Events>>,
    polled: Instant,
}

#[derive(Default)]
pub(super) struct Exchange {
    served: Mutex<BTreeMap<u64, Served>>,
    addresses: Mutex<BTreeMap<String, String>>,
    addresses_asked: Mutex<Option<Instant>>,
}

impl Runner {
    pub(super) fn members(&self) -> Vec<Member> {
        let membership = self.cluster.as_ref().and_then(|(membership, _)| membership.upgrade());
        membership.map(|membership| membership.map().members.clone()).unwrap_or_default()
    }

    async fn ask<T: DeserializeOwned>(&self, member: &Member, question: Question) -> Result<T> {
        let (_, peers) = self.cluster.as_ref().context("this node is not in a cluster")?;
        let response = Query::Command(json!(question)).send::<Result<T, String>>(peers, member).await;
        let silent = || format!("node {} does not respond, or runs a release before 0.5.0", member.name);
        response.ok().flatten().with_context(silent)?.map_err(|message| anyhow!(message))
    }

    /// The response of every other member that has run, by name.
    pub(super) async fn ask_others<T: DeserializeOwned>(
        &self,
        question: Question,
    ) -> Vec<(String, Result<T>)> {
        let others = self.members().into_iter().filter(|it| it.name != self.node && it.address.port() != 0);
        let question = &question;
        join_all(others.map(async |member| (member.name.clone(), self.ask(&member, question.clone()).await)))
            .await
    }

    /// Responds to another member's [`Query::Command`].
    pub(crate) async fn respond(self: &Arc<Self>, question: Value) -> Result<Value, String> {
        let response = async {
            Ok(match serde_json::from_value(question).context("this node runs an older release")? {
                Question::Start(request, caller) => json!(self.serve(Prepared::new(request)?, caller)),
                Question::Poll(number) => json!(self.poll(number).await?),
                Question::Leave(number) => json!(self.exchange.served.lock().remove(&number).map(drop)),
                Question::Running => json!(self.running()),
                Question::Address => json!(self.own_address()),
                Question::SyncKeys => json!(self.sync_keys().await?),
            })
        };
        response.await.map_err(|error| with_causes(&error))
    }

    fn serve(self: &Arc<Self>, command: Prepared, caller: Caller) -> u64 {
        let number = rand::random();
        let served = Served { events: Arc::new(self.start(command, caller).into()), polled: Instant::now() };
        self.exchange.served.lock().insert(number, served);

        let runner = self.clone();
        self.runtime.spawn(async move {
            loop {
                tokio::time::sleep(POLL_TIMEOUT).await;
                let mut served = runner.exchange.served.lock();
                if served.get(&number).is_none_or(|it| it.polled.elapsed() > POLL_TIMEOUT) {
                    return drop(served.remove(&number));
                }
            }
        });
        number
    }

    async fn poll(&self, number: u64) -> Result<Vec<Event>> {
        let touch = |served: &mut Served| {
            served.polled = Instant::now();
            served.events.clone()
        };
        let events = self.exchange.served.lock().get_mut(&number).map(touch);
        let events = events.context("the node has restarted, or was not asked for too long")?;
        let batch = events.lock().await.next_batch().await;
        if batch.is_empty() {
            self.exchange.served.lock().remove(&number);
        }
        Ok(batch)
    }

    /// Has another member run a command, and passes its events on.
    pub(super) fn forward(
        self: &Arc<Self>,
        node: &str,
        request: Request,
        caller: Caller,
        listener: Sender<Event>,
    ) -> Result<()> {
        let members = self.members();
        let member = members.iter().find(|member| member.name == node).cloned().with_context(|| {
            let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
            let names = if names.is_empty() { self.node.clone() } else { names.join(", ") };
            format!("there is no node {node}. The nodes are: {names}")
        })?;

        let runner = self.clone();
        self.runtime.spawn(async move {
            tokio::select! {
                () = runner.until_stopped() => {}
                relayed = runner.relay(&member, Question::Start(request, caller), &listener) => {
                    if let Err(error) = relayed {
                        let _ = listener.send(Event::Error { message: with_causes(&error) }).await;
                    }
                }
            }
        });
        Ok(())
    }

    async fn relay(&self, member: &Member, start: Question, listener: &Sender<Event>) -> Result<()> {
        let number: u64 = self.ask(member, start).await?;
        let lost =
            || format!("lost the command on node {}. When it is back, run the command again", member.name);
        loop {
            let batch: Vec<Event> = self.ask(member, Question::Poll(number)).await.with_context(lost)?;
            if batch.is_empty() {
                return Ok(());
            }
            for event in batch {
                if listener.send(event).await.is_err() {
                    return self.ask(member, Question::Leave(number)).await;
                }
            }
        }
    }

    /// The commands on all nodes, and why some nodes have not said.
    pub(in crate::command) async fn running_everywhere(&self) -> (Vec<Running>, Vec<anyhow::Error>) {
        let mut running = self.running();
        let mut failures = Vec::new();
        for (_, response) in self.ask_others::<Vec<Running>>(Question::Running).await {
            match response {
                Ok(theirs) => running.extend(theirs),
                Err(error) => failures.push(error),
            }
        }
        (running, failures)
    }

    /// The S3 URL of this very node, which also works while the shared address has no holder.
    fn own_address(&self) -> Option<String> {
        let endpoints = self.endpoints().ok()?;
        match endpoints.listen.get("proxy") {
            Some(bound) => {
                Some(format!("{}://{}", self.settings.proxy_scheme(), published(&self.settings, *bound)))
            }
            None => Some(endpoints.s3?.url),
        }
    }

    /// The S3 URL that leads to any node.
    fn public_address(&self) -> Option<String> {
        let shared = || self.settings.cluster.address.and(self.endpoints().ok()?.s3).map(|s3| s3.url);
        self.settings.proxy.public_url.clone().or_else(shared)
    }

    /// Asks the members for their S3 URLs. One that does not respond keeps its last one.
    pub(in crate::command) async fn refresh_addresses(&self) {
        *self.exchange.addresses_asked.lock() = Some(Instant::now());
        for (name, response) in self.ask_others::<Option<String>>(Question::Address).await {
            let mut addresses = self.exchange.addresses.lock();
            match response {
                Ok(Some(url)) => _ = addresses.insert(name, url),
                Ok(None) => _ = addresses.remove(&name),
                Err(_) => {}
            }
        }
    }

    /// Each member's S3 URL. If the known ones may be outdated, it asks the members and waits briefly for them.
    pub(crate) async fn addresses(self: &Arc<Self>) -> BTreeMap<String, Option<String>> {
        let is_complete = self.known_addresses().values().all(Option::is_some);
        let lifetime = if is_complete { ADDRESS_LIFETIME } else { INCOMPLETE_ADDRESS_LIFETIME };
        let is_outdated = self.exchange.addresses_asked.lock().is_none_or(|asked| asked.elapsed() > lifetime);
        if is_outdated {
            let runner = self.clone();
            let refresh = self.runtime.spawn(async move { runner.refresh_addresses().await });
            let _ = tokio::time::timeout(ADDRESS_TIMEOUT, refresh).await;
        }
        self.known_addresses()
    }

    pub(in crate::command) fn known_addresses(&self) -> BTreeMap<String, Option<String>> {
        let known = self.exchange.addresses.lock().clone();
        let members =
            self.members().into_iter().map(|member| (member.name.clone(), known.get(&member.name).cloned()));
        let public = self.public_address().map(|url| (PUBLIC_URL.to_owned(), Some(url)));
        members.chain([(self.node.clone(), self.own_address())]).chain(public).collect()
    }
}
