//! Adds servers, within the project's quotas.

use kodiak_service::db::Write;
use kodiak_service::queue::Queue;
use kodiak_service::{Error, Result};

use super::workflow::{self, NewAction};
use crate::model::action::Actor;
use crate::model::guest::ServerId;
use crate::model::project::ServerGroup;
use crate::model::server::{Server, hostname};
use crate::model::state::Verb;
use crate::model::{DeviceId, plan};
use crate::store;
use crate::store::quotas::QUOTAS;

/// A validated request for one or more servers.
pub struct Order {
    pub actor: Actor,
    pub queue: Queue,
    /// What each server is a copy of.
    pub template: Server,
    pub min_count: i64,
    pub max_count: i64,
}

impl Order {
    /// Creates as many servers as the quotas allow, between the two counts.
    pub async fn place(&self, db: &mut Write) -> Result<()> {
        let count = self.affordable(db).await?;
        for index in 0..count {
            let mut server = self.server(index, count);
            store::servers::insert(db, &mut server).await?;
            let new = NewAction { actor: &self.actor, verb: Verb::Create, steps: plan::create(&server) };
            workflow::begin(db, &self.queue, &mut server, new).await?;
        }
        Ok(())
    }

    async fn affordable(&self, db: &mut Write) -> Result<i64> {
        let members = match &self.template.group_id {
            Some(group) => {
                let gone = |_| Error::invalid(format!("Server group {group} could not be found."));
                store::get::<ServerGroup>(db, "server group", group).await.map_err(gone)?;
                Some(size(store::groups::members(db, group).await?.len()))
            }
            None => None,
        };
        self.check_quotas(db, self.min_count, members).await?;
        let (mut fits, mut most) = (self.min_count, self.max_count);
        while fits < most {
            let count = most - (most - fits) / 2;
            match self.check_quotas(db, count, members).await {
                Ok(()) => fits = count,
                Err(Error::OverQuota { .. }) => most = count - 1,
                Err(error) => return Err(error),
            }
        }
        Ok(fits)
    }

    async fn check_quotas(&self, db: &mut Write, count: i64, members: Option<i64>) -> Result<()> {
        let details = &self.template.details;
        let mut asked = vec![
            ("instances", count),
            ("cores", count * details.flavor.vcpus),
            ("ram", count * details.flavor.memory_mib),
            ("metadata_items", size(details.metadata.len())),
            ("server_group_members", members.map_or(0, |members| members + count)),
        ];
        asked.retain(|(_, amount)| *amount > 0);
        QUOTAS.check(db, &self.template.project_id, &asked).await
    }

    fn server(&self, index: i64, count: i64) -> Server {
        let mut server = self.template.clone();
        if index > 0 {
            server.id = ServerId::random();
            server.details.volumes.iter_mut().for_each(|mapping| mapping.id = DeviceId::random());
            server.details.nics.iter_mut().for_each(|nic| nic.id = DeviceId::random());
        }
        if count > 1 {
            let suffix = format!("-{}", index + 1);
            let keep =
                |text: &str, length: usize| text.chars().take(length - suffix.len()).collect::<String>();
            server.hostname = keep(&hostname(&server.name, &server.id), 63) + &suffix;
            server.name = keep(&server.name, 255) + &suffix;
        }
        server.launch_index = index;
        server
    }
}

/// A length as an amount for a quota.
pub fn size(length: usize) -> i64 {
    i64::try_from(length).unwrap_or(i64::MAX)
}
