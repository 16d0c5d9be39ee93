//! Makes one revision of the shared settings.

use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};

use super::review::{Proposal, Review};
use super::{Applied, Question, Response, SharedSettings};
use crate::config::layers::shared::file::SharedFile;
use crate::config::layers::shared::history::{Edit, History};
use crate::config::layers::shared::keys;
use crate::config::settings::Settings;
use crate::output::{complain, redirect};

const NOT_CHANGED: &str = "nothing was changed";

pub enum Intent {
    Set(Edit),
    /// Keys and sections.
    Unset(Vec<String>),
    /// Default: the last change.
    Undo(Option<u64>),
}

/// A stored revision.
pub struct Made {
    pub revision: u64,
    pub edit: Edit,
    pub undone: Option<u64>,
    /// Empty if the node is stopped.
    pub nodes: Vec<(String, Response<Applied>)>,
    /// A majority has saved it, so every node gets it before it serves.
    pub is_confirmed: bool,
}

impl Intent {
    /// The edit is empty if nothing would change.
    fn propose(self, before: History) -> Result<(Proposal, Made)> {
        let (edit, undone, keys) = match self {
            Intent::Set(edit) => (edit.clone(), None, edit.into_keys().collect()),
            Intent::Unset(names) => (keys::unsetting(&before, &names)?, None, Vec::new()),
            Intent::Undo(revision) => {
                let revision = revision.map_or_else(|| before.last_undoable(), Ok)?;
                (before.undo(revision)?, Some(revision), Vec::new())
            }
        };
        let edit = before.without_repetitions(edit);
        let after = match edit.is_empty() {
            true => before.clone(),
            false => {
                let own_user = || format!("uid:{}", rustix::process::geteuid().as_raw());
                let user = redirect::caller().map_or_else(own_user, |caller| caller.user);
                before.with(edit.clone(), undone, user, SystemTime::now().duration_since(UNIX_EPOCH)?)?
            }
        };
        let made = Made { revision: after.revision(), edit, undone, nodes: Vec::new(), is_confirmed: true };
        Ok((Proposal { before, after, keys }, made))
    }
}

fn accept(proposal: &Proposal, reviews: Vec<(String, Response<Review>)>) -> Result<()> {
    let is_removal = proposal.keys.is_empty();
    let mut unused = proposal.keys.clone();
    for (node, review) in reviews {
        match review {
            Response::Given(Review::Accepted(unused_there)) => {
                unused.retain(|key| unused_there.contains(key))
            }
            Response::Given(Review::Refused(problem)) if is_removal => {
                bail!("node {node}: {problem}. Take back the settings that need these first")
            }
            Response::Given(Review::Refused(problem)) => bail!("node {node}: {problem}"),
            Response::Given(Review::Unable(problem)) | Response::Failed(problem) => {
                ensure!(is_removal, "node {node} cannot check the change: {problem}");
            }
            Response::OlderRelease => {
                ensure!(is_removal, "node {node} runs a release without shared settings. Upgrade it first");
            }
            Response::Silent => {
                complain(format_args!("Node {node} does not respond, so it has not checked this."))
            }
        }
    }

    let Some(key) = unused.first() else { return Ok(()) };
    let section = keys::required_section(&keys::parse(key)?).unwrap_or_default();
    bail!("{key} would have no effect, because no running node has the {section} service")
}

impl SharedSettings {
    /// On the node's own machine, a change can be taken back without a majority.
    pub(crate) async fn change(&self, intent: Intent) -> Result<Made> {
        let _turn = self.turn.lock().await;
        let is_rescue = !matches!(intent, Intent::Set(_)) && !redirect::is_remote();
        ensure!(
            self.catch_up().await || is_rescue,
            "nothing was changed, because too few nodes respond. See `kodiak status`"
        );

        let (proposal, mut made) = intent.propose(self.history())?;
        accept(&proposal, self.ask_all(Question::Review(proposal.clone())).await).context(NOT_CHANGED)?;
        if !is_rescue {
            self.save_first(proposal.after.clone()).await.context(NOT_CHANGED)?;
        }

        made.nodes = self.ask_all(Question::Merge(proposal.after.clone())).await;
        made.revision = self.history().revision_of_last(&proposal.after);
        let has_saved =
            |response: &Response<Applied>| matches!(response, Response::Given(it) if it.save_error.is_none());
        let saved =
            made.nodes.iter().filter(|(_, response)| has_saved(response)).map(|(node, _)| node.clone());
        let saved = Vec::from_iter(saved);
        made.is_confirmed = self.members().map_or(!saved.is_empty(), |members| members.is_majority(&saved));
        Ok(made)
    }

    /// A change that this node cannot save would end with its next restart.
    async fn save_first(&self, mut history: History) -> Result<()> {
        let _merging = self.applied.lock().await;
        history.merge(self.history());
        let file = self.file.clone();
        super::blocking(move || file.write(&history)).await
    }
}

/// Changes the copy of a node that is stopped. The caller holds its data directory's lock. Blocks.
pub fn change_stopped(own: &Settings, intent: Intent) -> Result<Made> {
    let is_member = own.cluster.folder.is_some();
    ensure!(
        !is_member || !matches!(intent, Intent::Set(_)),
        "this node is not running. Start it with `kodiak up`, or run this command on another member"
    );

    let file = SharedFile::of(own);
    let (proposal, made) = intent.propose(super::start::with_peers(own, SharedFile::read_newest(own)?)?)?;
    let review = Response::Given(proposal.review(own.layers.file()));
    accept(&proposal, vec![(own.cluster.node.clone(), review)]).context(NOT_CHANGED)?;
    file.write(&proposal.after)?;
    Ok(Made { is_confirmed: !is_member, ..made })
}
