//! One node's check of a change, before any node stores it.

use std::path::Path;

use anyhow::{Context, Result, anyhow, ensure};
use serde::{Deserialize, Serialize};

use crate::config::layers::entries::Origin;
use crate::config::layers::shared::file::SharedFile;
use crate::config::layers::shared::history::History;
use crate::config::layers::shared::keys;
use crate::config::roles::Role;
use crate::config::settings::Settings;
use crate::object_plane::{issuers, remote_stores, webhooks};
use crate::output::with_causes;

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Proposal {
    pub before: History,
    pub after: History,
    /// The keys that the operator wants to take effect. A removal or an undo has none.
    pub keys: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Review {
    /// Names the keys whose service this node lacks.
    Accepted(Vec<String>),
    Refused(String),
    /// The node's own files are invalid.
    Unable(String),
}

impl Proposal {
    /// Blocks.
    pub fn review(&self, config: &Path) -> Review {
        let own = match Settings::load_own(config) {
            Ok(own) => own,
            Err(error) => return Review::Unable(with_causes(&error)),
        };
        if let Err(error) = self.check(&own) {
            return Review::Refused(with_causes(&error));
        }
        let is_unused = |name: &&String| keys::parse(name).is_ok_and(|key| !own.layers.can_use(&key));
        Review::Accepted(self.keys.iter().filter(is_unused).cloned().collect())
    }

    fn check(&self, own: &Settings) -> Result<()> {
        let before = own.with_shared(self.before.clone())?;
        let after = own.with_shared(self.after.clone())?;
        let shared = after.layers.shared();
        let hidden = shared.overridden.iter().filter(|(key, _)| self.keys.contains(key));
        let hidden = Vec::from_iter(hidden.map(|(key, source)| format!("{key} ({source})")));
        ensure!(
            hidden.is_empty(),
            "the node's own value would win for {}. Change or remove it there. `kodiak config get KEY` shows the \
             other nodes' sources",
            hidden.join(", ")
        );
        for (section, problem) in &shared.invalid {
            let is_edited = self.keys.iter().any(|key| key.starts_with(&format!("{section}.")));
            let is_old = before.layers.shared().invalid.contains_key(section);
            // The revision that the problem names is never stored.
            let unstored = format!("{}: ", Origin::Shared(self.after.revision()));
            ensure!(is_old && !is_edited, "{}", problem.trim_start_matches(&unstored));
        }
        self.keys.iter().try_for_each(|key| super::values::check(key, &after, own))?;
        ensure!(
            !after.proxy.s3.check_region
                || after.proxy.s3.region == before.proxy.s3.region
                || self.keys.is_empty(),
            "proxy.s3.check_region is on, so a new region would lock every client out. Change it in the nodes' files"
        );

        SharedFile::of(own).write_named_files(&self.after)?;
        // A problem that the node has already must not block a removal.
        check_start(&after).or_else(|error| match self.keys.is_empty() && check_start(&before).is_err() {
            true => Ok(()),
            false => Err(error),
        })
    }
}

/// The checks that a start makes of shared sections, beyond [`Settings::check`].
fn check_start(settings: &Settings) -> Result<()> {
    remote_stores::build(settings)?;
    webhooks::build(&settings.proxy.webhooks)?;
    settings.alerts.iter().try_for_each(crate::alerts::check)?;
    if settings.roles.has(Role::Proxy) {
        issuers::build(&settings.proxy.issuers)?;
    }
    settings.proxy.encryption.check().context("[proxy.encryption]")?;
    if let Some(identity) = &settings.identity {
        identity.check().map_err(explain).context("[identity]")?;
    }
    if let Some(image) = &settings.image {
        image.check(&settings.chunks).map_err(explain).context("[image]")?;
    }
    settings.compute.iter().try_for_each(|compute| compute.check().map_err(anyhow::Error::msg))
}

/// The message of an internal error is meant for API clients, and only its source says what is wrong.
fn explain(error: kodiak_service::Error) -> anyhow::Error {
    match error {
        kodiak_service::Error::Internal(source) => anyhow!(source),
        error => error.into(),
    }
}
