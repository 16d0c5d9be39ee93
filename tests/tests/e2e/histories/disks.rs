//! Disks that hang, die and are added while their node serves.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::network::output;
use super::nodes::Nodes;

impl Nodes {
    pub fn hang_disk(&self, node: usize, device: &str, meanwhile: impl FnOnce()) -> Result<()> {
        let switch = self.folder.path().join("hang");
        std::os::unix::fs::symlink(self.data(node).join(device).join(""), &switch)?;
        meanwhile();
        Ok(fs::remove_file(switch)?)
    }

    /// Takes a disk away, and later replaces it with an empty one.
    pub fn lose_disk(&self, node: usize, device: &str, meanwhile: impl FnOnce()) -> Result<()> {
        let removed = tempfile::tempdir_in(self.folder.path())?;
        fs::rename(self.data(node).join(device), removed.path().join(device))?;
        meanwhile();
        let begun = Instant::now();
        // The command is refused until the node has noticed the loss.
        while let Err(error) = output(&mut self.kodiak(node, &["device", "replace", device])?) {
            ensure!(begun.elapsed() < Duration::from_secs(60), error);
        }
        self.wait_until_settled()
    }

    pub fn add_disk(&self, node: usize, name: &str) -> Result<()> {
        output(self.kodiak(node, &["device", "add", name])?.arg(self.data(node).join(name)))?;
        self.wait_until_settled()
    }
}
