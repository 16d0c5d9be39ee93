//! Which parts of the service a process runs.

/// The parts of the volume service that run in one process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Role {
    /// The API, the scheduler and the back ends.
    #[default]
    All,
    /// The API and the scheduler. Configured back ends are not opened, and no volume is exported.
    Api,
    /// The back ends and their jobs.
    Worker,
}

/// How a process takes part in the volume service. The default is a single process that does everything.
#[derive(Clone, Copy, Debug, Default)]
pub struct Deployment {
    pub(crate) role: Role,
    pub(crate) shares_database: bool,
}

impl Deployment {
    /// With `shares_database`, the process runs its back ends only while no other process uses its `host` name.
    pub fn new(role: Role, shares_database: bool) -> Deployment {
        Deployment { role, shares_database }
    }
}
