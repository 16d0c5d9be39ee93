//! Replaces `libvirt.rs` in a build without the `libvirt` feature. Its types have no values.

use std::collections::BTreeMap;

use kodiak_service::{Error, Result};

use super::devices::Devices;
use super::migration::MigrationCall;
use super::power::{Action, DomainState};
use super::quiesce::AgentCall;
use super::xen::Machine;
use crate::model::guest::{Diagnostics, ServerId};

pub enum Libvirt {}

#[derive(Clone)]
pub enum Connection {}

impl Libvirt {
    pub fn new(_uri: String) -> Result<Libvirt> {
        Err(Error::NotImplemented(
            "[compute] requires libvirt, and this binary was built without the `libvirt` feature. \
             Rebuild it with that feature, or remove [compute] from kodiak.toml."
                .into(),
        ))
    }

    pub async fn connect(&self) -> Result<Connection> {
        match *self {}
    }

    pub(super) async fn probe(&self) -> Result<()> {
        match *self {}
    }

    pub async fn connect_separately(&self) -> Result<Connection> {
        match *self {}
    }
}

macro_rules! unreachable_methods {
    ($($name:ident($($argument:ty),*) -> $output:ty;)*) => {
        impl Connection {$(
            pub async fn $name(&self, $(_: $argument),*) -> Result<$output> {
                match *self {}
            }
        )*}
    };
}

unreachable_methods! {
    version() -> i64;
    capabilities() -> String;
    machine() -> Machine;
    state(&ServerId) -> DomainState;
    states() -> BTreeMap<ServerId, DomainState>;
    paused() -> BTreeMap<ServerId, DomainState>;
    define(String) -> ();
    try_domain(String) -> ();
    xml(&ServerId) -> String;
    migratable_xml(&ServerId) -> String;
    migrate(&ServerId, MigrationCall) -> ();
    allow_downtime(&ServerId, u64) -> ();
    is_out_of_space(&ServerId) -> bool;
    has_job(&ServerId) -> bool;
    act(&ServerId, Action) -> ();
    attach(&ServerId, String) -> ();
    request_detach(&ServerId, &str) -> ();
    begin_backup(&ServerId, String) -> ();
    abort_job(&ServerId) -> ();
    call_agent(&ServerId, AgentCall) -> ();
    grow_disk(&ServerId, String, u64) -> ();
    read_first_sector(&ServerId, u32) -> ();
    start_counted_read(&ServerId, &str, &str) -> ();
    completed_reads(&ServerId, &str) -> i64;
    diagnostics(&ServerId, Devices) -> Diagnostics;
}
