//! The check of free space before a command moves data to other devices.

use std::path::Path;

use anyhow::{Context, Result};
use clap::Args;
use kodiak_cluster::Change;

use crate::config::settings::Settings;
use crate::local::{self, Request};
use crate::review::Review;

const REFUSED: &str = "cannot move the data (--no-space-check skips this check)";

/// Not `--force`, with which some of these commands give up the last copy of data.
#[derive(Args, Default, Debug)]
pub struct SpaceCheck {
    /// Go ahead even if the data may not fit on the devices that receive it.
    #[arg(long)]
    no_space_check: bool,
}

impl SpaceCheck {
    /// Refuses a change of the cluster map whose moves may not fit.
    pub fn before_change(&self, folder: &Path, change: &Change) -> Result<()> {
        // Without `force`, only a node that holds nothing can be removed.
        if self.no_space_check || matches!(change, Change::Remove { force: false, .. }) {
            return Ok(());
        }
        let mut review = Review::gather(folder).context(REFUSED)?;
        if review.assume(change).is_err() {
            // The cluster refuses it too, and knows the state of the devices.
            return Ok(());
        }
        review.check_fits(&review.forecast_settled()?).context(REFUSED)
    }

    /// Refuses to take a device out of a standalone node if its data may not fit on the others.
    pub fn before_drain(&self, folder: &Path, settings: &Settings, device: &str) -> Result<()> {
        // A stopped node gives up only a device that is empty or has failed.
        if self.no_space_check || local::ask::<local::Status>(settings, &Request::Status)?.is_none() {
            return Ok(());
        }
        let review = Review::gather(folder).context(REFUSED)?;
        // Without a forecast, the node refuses too. Its advice depends on whether the disk works.
        let Ok(after) = review.forecast_drain(device) else { return Ok(()) };
        review.check_fits(&after).context(REFUSED)
    }
}
