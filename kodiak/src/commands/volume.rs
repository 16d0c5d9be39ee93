//! `kodiak volume`: what the `openstack` client cannot do with a volume.

use anyhow::Result;
use clap::Subcommand;
use kodiak_node::operator;
use kodiak_node::text::printable;
use serde_json::json;

use super::server::{Options, survival};

#[derive(Subcommand, Debug)]
pub enum VolumeCommand {
    /// Move a volume into the object store. It must be detached, or its server stopped.
    #[command(after_help = "Example: kodiak volume move-to-store data")]
    MoveToStore {
        /// The volume's name or id.
        volume: String,
        #[command(flatten)]
        options: Options,
    },
}

/// Returns when the volume's data is in the store.
pub fn run(VolumeCommand::MoveToStore { volume, options }: VolumeCommand) -> Result<()> {
    operator::runtime()?.block_on(async {
        let cloud = options.connect("block-storage").await?;
        let volume = cloud.find_volume(&volume).await?;
        let survives = cloud.move_volume_to_store(&volume).await?;

        let name = printable(volume.label());
        let text = format!("{name} is in the object store. Durability: {}.", survival(survives));
        options.print(&json!({ "id": volume.id, "name": volume.name, "survives": survives }), &text);
        Ok(())
    })
}
