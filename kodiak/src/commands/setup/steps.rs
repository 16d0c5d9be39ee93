//! The work in the data directory for which Kodiak has no command.
//!
//! Root sends a [`Step`] as JSON to `kodiak setup --step`, which runs as the service's user and prints the result.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, Result};
use kodiak_node::config::data;
use kodiak_node::output::say;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::account::{Account, attempt, checked};
use super::plan::Plan;
use super::{configure, member};

/// Holds the plan from the first change until the machine is complete.
const UNFINISHED: &str = "setup-unfinished.json";

#[derive(Serialize, Deserialize)]
pub enum Step {
    /// Records that this plan is being applied.
    Begin(Plan),
    /// Frees the cluster's port on a standalone node.
    PrepareConversion(Plan),
    /// Sets the keys that the plan calls for.
    Configure(Plan),
    /// Removes the record of `Begin`.
    Finish,
    /// The result is a [`member::Overview`].
    Survey,
    /// The result is the text of a line.
    Invite { successor_of: Option<String> },
}

impl Step {
    pub fn run<T: DeserializeOwned>(&self, account: &Account) -> Result<T> {
        let output = attempt(&mut account.kodiak(&["setup", "--step"]), &serde_json::to_vec(self)?)?;
        let printed = checked(&output)?;
        serde_json::from_str(printed.lines().last().unwrap_or_default())
            .context("cannot parse a step's result")
    }
}

/// Carries out the step on standard input.
pub fn serve(folder: &Path) -> Result<()> {
    let step =
        serde_json::from_reader(std::io::stdin()).context("--step is only for `kodiak setup` itself")?;
    let record = folder.join(UNFINISHED);
    let mut result = Value::Null;
    match step {
        Step::Begin(plan) => data::write_secret(&record, &serde_json::to_vec_pretty(&plan)?)?,
        Step::PrepareConversion(plan) => configure::prepare_conversion(folder, &plan)?,
        Step::Configure(plan) => configure::member(folder, &plan)?,
        Step::Finish => std::fs::remove_file(&record)?,
        Step::Survey => result = json!(member::survey(folder)?),
        Step::Invite { successor_of } => {
            result = json!(member::invite(folder, successor_of.as_deref())?.text()?)
        }
    }
    say!("{result}");
    Ok(())
}

/// The plan of a run that has failed or was interrupted. The service's user can change it, so it must never decide
/// what root formats or mounts.
pub fn unfinished_plan(folder: &Path) -> Result<Option<Plan>> {
    let file = folder.join(UNFINISHED);
    match std::fs::read(&file) {
        Ok(text) => serde_json::from_slice(&text).with_context(|| format!("cannot parse {}", file.display())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", file.display())),
    }
}
