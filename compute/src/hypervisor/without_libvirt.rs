//! Replaces `libvirt.rs` in a build without the `libvirt` feature. Its types have no values.

use std::collections::BTreeMap;

use kodiak_service::{Error, Result};

use super::devices::Devices;
use super::power::{Action, DomainState};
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
    state(&ServerId) -> DomainState;
    states() -> BTreeMap<ServerId, DomainState>;
    paused() -> BTreeMap<ServerId, DomainState>;
    define(String) -> ();
    xml(&ServerId) -> String;
    act(&ServerId, Action) -> ();
    attach(&ServerId, String) -> ();
    request_detach(&ServerId, &str) -> ();
    begin_backup(&ServerId, String) -> ();
    end_backup(&ServerId) -> ();
    diagnostics(&ServerId, Devices) -> Diagnostics;
}
