//! The name under which ssh remembers a server's host key.
//!
//! A guest's host key is on its root disk. The name therefore changes when the authenticated API says that this disk
//! may have been replaced. ssh still refuses a key that changes for any other reason.

use http::StatusCode;

use crate::Server;
use crate::actions::Event;
use crate::api::{Cloud, Result, unless};

impl Cloud {
    /// The value for ssh's `HostKeyAlias`. It is based on the id, because addresses and names pass to other servers.
    pub async fn host_key_alias(&self, server: &Server) -> Result<String> {
        let mut replacements = self.successes(server, "rebuild").await?;
        replacements.extend(self.successes(server, "rollback").await?);
        replacements.extend(self.evacuations_of_local_root(server).await?);
        if server.status == "RESCUE" {
            replacements.extend(self.successes(server, "rescue").await?);
        }

        let latest = replacements.into_iter().map(|event| event.start_time).max();
        let suffix = latest.map(|time| format!("-{}", time.replace(|it: char| !it.is_ascii_digit(), "")));
        Ok(format!("kodiak-{}{}", server.id, suffix.unwrap_or_default()))
    }

    /// An evacuation creates a local root disk again from its image, but keeps a root volume.
    async fn evacuations_of_local_root(&self, server: &Server) -> Result<Vec<Event>> {
        let mut evacuations = self.successes(server, "evacuate").await?;
        if !evacuations.is_empty() && self.root_volume_id(server).await?.is_some() {
            // The root disk may have been local until such a move.
            let moves = self.successes(server, "move_to_store").await?;
            evacuations.retain(|event| moves.iter().any(|moved| moved.start_time > event.start_time));
        }
        Ok(evacuations)
    }

    /// There are none if a policy hides the history.
    async fn successes(&self, server: &Server, name: &str) -> Result<Vec<Event>> {
        let events = unless(StatusCode::FORBIDDEN, self.events(server, name).await);
        let mut events = unless(StatusCode::NOT_FOUND, events)?.flatten().unwrap_or_default();
        events.retain(Event::has_succeeded);
        Ok(events)
    }
}
