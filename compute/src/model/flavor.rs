//! Flavors: the sizes that servers come in.

use kodiak_service::db::Stored;
use kodiak_service::record;
use serde::{Deserialize, Serialize};

use super::{FlavorId, Metadata};

record! {
    /// A server keeps a copy of its flavor, which can then be changed or deleted.
    #[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
    pub struct Flavor in "compute_flavors" {
        pub id: FlavorId,
        pub name: String,
        pub description: Option<String>,
        pub vcpus: i64,
        pub memory_mib: i64,
        /// 0 makes the root disk as large as the image.
        pub root_gib: i64,
        pub ephemeral_gib: i64,
        pub swap_mib: i64,
        /// Stored for clients. It has no effect with libvirt.
        pub rxtx_factor: Stored<f64>,
        pub is_public: bool,
        /// The projects that may use a private flavor.
        #[serde(skip)]
        pub projects: Vec<String>,
        pub extra_specs: Stored<Metadata>,
    }
}

impl Flavor {
    /// The flavor that a name such as `custom.2c.4096m.30g` describes: vCPUs, MiB of memory and GiB of disk.
    ///
    /// It has no row. The name is also its id, so backups, old microversions and clients can refer to it as to any other.
    pub fn custom(name: &str) -> Option<Flavor> {
        let (vcpus, rest) = name.strip_prefix("custom.")?.split_once("c.")?;
        let (memory, disk) = rest.strip_suffix('g')?.split_once("m.")?;
        let number = |text: &str, least: i32| {
            let parsed = text.parse::<i32>().ok()?;
            (parsed >= least && parsed.to_string() == text).then_some(i64::from(parsed))
        };
        Some(Flavor {
            id: name.into(),
            name: name.into(),
            description: None,
            vcpus: number(vcpus, 1)?,
            memory_mib: number(memory, 1)?,
            root_gib: number(disk, 0)?,
            ephemeral_gib: 0,
            swap_mib: 0,
            rxtx_factor: Stored(1.0),
            is_public: true,
            projects: Vec::new(),
            extra_specs: Stored::default(),
        })
    }

    pub fn vcpu_count(&self) -> u32 {
        u32::try_from(self.vcpus).unwrap_or(u32::MAX)
    }

    pub fn is_available_to(&self, project: &str) -> bool {
        self.is_public || self.projects.iter().any(|allowed| allowed == project)
    }
}
