//! What the members ask each other for maintenance.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context, Result};
use futures_util::future::join_all;
use kodiak_cluster::Member;
use kodiak_service::db::PAUSE;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Maintenance;
use super::shutdown::Stage;
use super::start::SWITCHOVER_TIMEOUT;
use crate::query::Query;
use crate::report::Report;

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Question {
    /// The response is a [`super::NodeStatus`].
    Status,
    /// The response says whether the member's transactions have ended.
    PauseDatabase,
    ResumeDatabase,
    /// The response is a [`super::shutdown::Reached`].
    Shutdown(Stage),
    /// The response is a [`super::shutdown::HostsResponse`].
    TakeJoinedHosts,
}

impl Question {
    pub fn query(self) -> Query {
        Query::Maintenance(json!(self))
    }
}

impl Maintenance {
    /// Responds to another member's [`Query::Maintenance`].
    pub async fn respond(self: &Arc<Self>, question: Value) -> serde_json::Result<String> {
        match serde_json::from_value(question)? {
            Question::Status => serde_json::to_string(&self.own_status().await),
            Question::PauseDatabase => serde_json::to_string(&PAUSE.begin(SWITCHOVER_TIMEOUT).await),
            Question::ResumeDatabase => {
                PAUSE.end();
                serde_json::to_string(&true)
            }
            Question::Shutdown(stage) => serde_json::to_string(&self.advance_shutdown(stage)),
            Question::TakeJoinedHosts => serde_json::to_string(&self.take_joined_hosts()),
        }
    }

    /// The other members that have run.
    pub(super) fn others(&self) -> Vec<Member> {
        let Some((membership, _)) = &self.parts.cluster else { return Vec::new() };
        let is_other = |it: &&Member| it.name != self.name() && it.has_started() && !it.is_vacant();
        membership.map().members.iter().filter(is_other).cloned().collect()
    }

    pub(super) async fn ask<T: DeserializeOwned>(&self, member: &Member, query: Query) -> Result<T> {
        let (_, peers) = self.parts.cluster.as_ref().context("this node is not in a cluster")?;
        let response = query.send(peers, member).await.ok().flatten();
        response.context("it does not respond, or its release lacks this command")
    }

    pub(super) async fn ask_others<T: DeserializeOwned>(
        &self,
        question: Question,
    ) -> Vec<(String, Result<T>)> {
        let ask = async |member: Member| (member.name.clone(), self.ask(&member, question.query()).await);
        join_all(self.others().into_iter().map(ask)).await
    }

    /// The reports of the other members that respond, by name.
    pub(super) async fn reports_of_others(&self) -> BTreeMap<String, Report> {
        let ask =
            async |member: Member| Some((member.name.clone(), self.ask(&member, Query::Report).await.ok()?));
        join_all(self.others().into_iter().map(ask)).await.into_iter().flatten().collect()
    }
}
