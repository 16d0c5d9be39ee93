//! Requests to etcd and Patroni.
//!
//! Keys use etcd's v2 API, as Patroni does. Only the v3 API has learners, so changes of members use that.

use std::net::SocketAddr;
use std::time::Duration;

use reqwest::{Certificate, Identity, Method, RequestBuilder};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::certificates::Certificates;
use crate::error::Context;
use crate::view::{Entry, EtcdMember, Server, View};
use crate::{Error, Node, Result};

const TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone)]
pub(crate) struct Client(reqwest::Client);

/// One member of etcd.
#[derive(Clone)]
pub(crate) struct Etcd {
    client: Client,
    address: SocketAddr,
}

#[derive(Deserialize)]
struct Members {
    members: Vec<EtcdMember>,
}

#[derive(Deserialize)]
struct Keys {
    node: Entry,
}

impl Client {
    pub fn new(certificates: &Certificates) -> Result<Client> {
        let _ = kodiak_listener::crypto_provider().install_default();
        let build = || {
            let identity = format!("{}{}", certificates.member, certificates.member_key);
            reqwest::Client::builder()
                .no_proxy()
                .timeout(TIMEOUT)
                .tls_certs_only([Certificate::from_pem(certificates.authority.as_bytes())?])
                .identity(Identity::from_pem(identity.as_bytes())?)
                .build()
        };
        build().map(Client).context("create a client for etcd")
    }

    pub fn etcd(&self, node: &Node) -> Etcd {
        Etcd { client: self.clone(), address: node.ports().etcd }
    }

    /// `None` if the node's Patroni does not respond.
    pub async fn server(&self, node: &Node) -> Option<Server> {
        let response = self.0.get(format!("https://{}/patroni", node.ports().patroni)).send().await.ok()?;
        response.json().await.ok()
    }

    /// Has the leader's Patroni hand over. It responds once the candidate has the leader key.
    pub async fn switch_over(&self, leader: &Node, candidate: &Node, limit: Duration) -> Result<()> {
        let action = "switch the database over";
        let body = json!({ "leader": leader.member().label(), "candidate": candidate.member().label() });
        let request = self.0.post(format!("https://{}/switchover", leader.ports().patroni));
        let response = request.json(&body).timeout(limit).send().await;
        let response = response.map_err(reqwest::Error::without_url).context(action)?;
        if response.status().is_success() {
            return Ok(());
        }
        Err(Error::failed(action, response.text().await.context(action)?))
    }
}

impl Etcd {
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Fails unless this member is part of a majority.
    pub async fn view(&self) -> Result<View> {
        // The members come first. A node records its membership before it joins etcd, so it is never taken for a stranger.
        let Members { members } = self.change_members("list", json!({})).await?;
        let request = self.key(Method::GET, "/").query(&[("recursive", "true"), ("quorum", "true")]);
        let Keys { node } = send("read from etcd", request).await?;
        Ok(View::new(node, members))
    }

    /// Fails if the key has changed since `view` was read.
    pub async fn set(&self, view: &View, key: &str, value: &Value) -> Result<()> {
        let request = self.key(Method::PUT, key).query(&[("value", value.to_string())]);
        let request = match view.revisions.get(key) {
            Some(revision) => request.query(&[("prevIndex", revision)]),
            None => request.query(&[("prevExist", "false")]),
        };
        send::<Value>(&format!("set {key} in etcd"), request).await.map(drop)
    }

    /// Fails if the key has changed since `view` was read.
    pub async fn delete(&self, view: &View, key: &str) -> Result<()> {
        let Some(revision) = view.revisions.get(key) else { return Ok(()) };
        let request = self.key(Method::DELETE, key).query(&[("prevIndex", revision)]);
        send::<Value>(&format!("delete {key} in etcd"), request).await.map(drop)
    }

    /// Returns all members.
    pub async fn add_learner(&self, node: &Node) -> Result<Vec<EtcdMember>> {
        let body = json!({ "peerURLs": [node.peer_url()], "isLearner": true });
        self.change_members::<Members>("add", body).await.map(|it| it.members)
    }

    /// etcd refuses while the learner is behind.
    pub async fn promote(&self, id: &str) -> Result<()> {
        self.change_members::<Value>("promote", json!({ "ID": id })).await.map(drop)
    }

    pub async fn remove(&self, id: &str) -> Result<()> {
        self.change_members::<Value>("remove", json!({ "ID": id })).await.map(drop)
    }

    pub async fn set_peer_url(&self, id: &str, node: &Node) -> Result<()> {
        self.change_members::<Value>("update", json!({ "ID": id, "peerURLs": [node.peer_url()] }))
            .await
            .map(drop)
    }

    fn key(&self, method: Method, key: &str) -> RequestBuilder {
        self.client.0.request(method, format!("https://{}/v2/keys{key}", self.address))
    }

    async fn change_members<T: DeserializeOwned>(&self, verb: &str, body: Value) -> Result<T> {
        let request = self.client.0.post(format!("https://{}/v3/cluster/member/{verb}", self.address));
        send(&format!("{verb} etcd members"), request.json(&body)).await
    }
}

async fn send<T: DeserializeOwned>(action: &str, request: RequestBuilder) -> Result<T> {
    let response = request.send().await.map_err(reqwest::Error::without_url).context(action)?;
    let status = response.status();
    if status.is_success() {
        return response.json().await.context(action);
    }
    let body: Value = response.json().await.unwrap_or_default();
    Err(Error::failed(action, body["message"].as_str().unwrap_or(status.as_str())))
}
