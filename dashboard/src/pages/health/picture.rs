//! The nodes with their disks, and each disk's space and repair progress.

use askama::Template;

use crate::i18n::t;
use crate::manual;
use crate::status::{Disk, Node};
use crate::ui::{Badge, Meter, Tone, bytes, count, icon, quote};

#[derive(Template)]
#[template(path = "nodes.html")]
pub struct Picture(Vec<NodeBox>);

struct NodeBox {
    name: String,
    state: Badge,
    problem: Option<String>,
    disks: Vec<DiskBox>,
}

struct DiskBox {
    name: String,
    class: Option<String>,
    state: Badge,
    meters: Vec<Meter>,
    failure: Option<Failure>,
}

struct Failure {
    reason: String,
    command: String,
    procedure: String,
}

impl Picture {
    /// `nodes` also has the nodes without a disk.
    pub fn new(nodes: &[Node], disks: &[Disk]) -> Picture {
        Picture(nodes.iter().map(|node| NodeBox::new(node, disks)).collect())
    }
}

impl NodeBox {
    fn new(node: &Node, disks: &[Disk]) -> NodeBox {
        // A node that is down has one entry, without devices.
        let (outages, mut disks): (Vec<&Disk>, Vec<&Disk>) =
            disks.iter().filter(|disk| disk.node == node.name).partition(|disk| disk.devices.is_empty());
        let problem = outages.iter().find_map(|it| it.problem.clone()).or_else(|| node.problem.clone());
        disks.sort_by_key(|disk| disk.devices.first().map(|name| (name.len(), name.clone())));

        NodeBox {
            name: node.name.clone(),
            state: if problem.is_some() { Badge::new(t("Down"), Tone::Bad) } else { Badge::of("up") },
            problem,
            disks: disks.into_iter().map(DiskBox::new).collect(),
        }
    }
}

impl DiskBox {
    fn new(disk: &Disk) -> DiskBox {
        let name = disk.devices.join(", ");
        let class = disk.class.clone();
        if let Some(reason) = &disk.problem {
            let failure = Failure {
                reason: reason.replace('`', ""),
                command: format!("kodiak device replace {} PATH", quote(&name)),
                procedure: manual::href("recovery.md#a-disk-failed"),
            };
            let state = Badge::new(t("Failed"), Tone::Bad);
            return DiskBox { name, class, state, meters: Vec::new(), failure: Some(failure) };
        }

        let used = disk.size_bytes.saturating_sub(disk.available_bytes);
        let mut meters = vec![Meter::new(t("Used"), used, disk.size_bytes as i64, bytes)];
        let mut state = Badge::of("up");
        if disk.missing_partitions > 0 {
            let filled = disk.partitions.saturating_sub(disk.missing_partitions);
            meters.push(Meter::new(t("Partitions"), filled, disk.partitions as i64, count).without_warning());
            state = Badge::new(t("Backfilling"), Tone::Warning);
        }
        DiskBox { name, class, state, meters, failure: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backfill_shows_its_progress() {
        let disk = Disk {
            devices: vec!["d1".into()],
            partitions: 4096,
            missing_partitions: 3072,
            ..Disk::default()
        };
        let shown = DiskBox::new(&disk);

        assert_eq!(shown.state.label, "Backfilling");
        assert!(shown.meters[1].to_string().contains("<b>1,024</b> / 4,096"));
    }
}
