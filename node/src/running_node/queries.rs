//! Responds to the queries of other members.

use std::sync::Arc;

use super::RunningNode;
use crate::health::UnlistedLoss;
use crate::query::Query;

impl RunningNode {
    /// Responds to the queries of other members from now on.
    pub fn serve_queries(self: &Arc<Self>) {
        let (Some(membership), running) = (&self.membership, Arc::downgrade(self)) else { return };
        membership.on_query_async(move |caller, text| {
            let running = running.upgrade();
            let caller = caller.to_owned();
            let query: Option<Query> = serde_json::from_str(text).ok();
            async move { running?.respond(&caller, query?).await.ok() }
        });
    }

    async fn respond(&self, caller: &str, query: Query) -> serde_json::Result<String> {
        match query {
            Query::Report => serde_json::to_string(&self.report()),
            Query::Usage(period) => serde_json::to_string(&self.machine.usage(period)),
            Query::Survey(scope) => serde_json::to_string(&self.probe.survey(&scope).await),
            Query::Positions(sent) => serde_json::to_string(&self.witness.respond(caller, sent).await),
            Query::RootKey(theirs) => serde_json::to_string(&self.root_key.hear(theirs).await),
            Query::Observe(question) => self.observer.respond(&question),
            Query::Stock => serde_json::to_string(&self.stock().await.map_err(|error| format!("{error:#}"))),
            Query::ConfirmCleanup => {
                serde_json::to_string(&self.confirm_own_cleanup().await.map_err(|error| format!("{error:#}")))
            }
            Query::IsOrphan(block, owner) => {
                serde_json::to_string(&Box::pin(self.losses.store.is_orphan(block, owner)).await)
            }
            Query::Command(question) => {
                serde_json::to_string(&Box::pin(self.commands.respond(question)).await)
            }
            Query::SharedSettings(question) => {
                serde_json::to_string(&Box::pin(self.shared_settings.respond(question)).await)
            }
            Query::Address(request) => serde_json::to_string(&self.address.vote(caller, request)),
            Query::Alerts(question) => self.alerts.respond(caller, question).await,
            Query::Maintenance(question) => Box::pin(self.maintenance.respond(question)).await,
            Query::Facts => serde_json::to_string(&self.facts().await),
            Query::CallBack => serde_json::to_string(&self.lifecycle.reaches(caller).await),
            Query::UnlistedLoss(subject) => {
                let settings = self.health.settings().clone();
                let save = move || UnlistedLoss::save(&settings, subject.as_deref());
                serde_json::to_string(&matches!(tokio::task::spawn_blocking(save).await, Ok(Ok(()))))
            }
            Query::Clock(reading) => {
                self.time.hear(caller, Some(reading));
                serde_json::to_string(&self.time.reading())
            }
        }
    }
}
