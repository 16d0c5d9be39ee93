//! The filters of `GET /servers` that are applied to rows after they are read.

use std::collections::BTreeSet;
use std::net::IpAddr;

use kodiak_service::clock::Timestamp;
use kodiak_service::{Error, Result};
use regex_lite::{Regex, RegexBuilder};

use super::view::{Surroundings, power_state};
use crate::Compute;
use crate::api::call::Call;
use crate::model::devices::ROOT_DEVICE;
use crate::model::server::Server;
use crate::store::search::Predicate;

/// The memory that one compiled filter may take, in bytes.
const MAX_REGEX: usize = 64 << 10;
const MICROSECONDS: i64 = 1_000_000;

/// A pattern that is no regular expression is searched for as text: clients look servers up by any name.
fn regex(pattern: &str) -> Result<Regex> {
    let either = format!("(?:{pattern})|{}", regex_lite::escape(pattern));
    let build = |pattern: &str| RegexBuilder::new(pattern).size_limit(MAX_REGEX).build();
    let regex = build(pattern).and_then(|_| build(&either)).or_else(|_| build(&regex_lite::escape(pattern)));
    regex.map_err(|_| Error::invalid("The filter's pattern is too long."))
}

fn invalid(name: &str, value: &str, expected: &str) -> Error {
    Error::invalid(format!("Invalid input for query parameter {name}: {value} is not {expected}."))
}

/// The condition of a query parameter, or `None` if it is not one of these filters.
pub fn predicate(call: &Call, name: &str, value: &str) -> Result<Option<Predicate>> {
    let tags: BTreeSet<String> = value.split(',').map(ToOwned::to_owned).collect();
    let matching = |text: fn(&Server) -> String| -> Result<Predicate> {
        let regex = regex(value)?;
        Ok(Box::new(move |server| regex.is_match(&text(server))))
    };
    let equal = |number: fn(&Server) -> i64| -> Result<Predicate> {
        let wanted: i64 = value.parse().map_err(|_| invalid(name, value, "an integer"))?;
        Ok(Box::new(move |server| number(server) == wanted))
    };
    // Responses show `created` without its fraction of a second.
    let at = |time: fn(&Server) -> Option<Timestamp>| -> Result<Predicate> {
        let wanted = call.time(name)?.unwrap_or_default().0;
        let unit = if wanted % MICROSECONDS == 0 { MICROSECONDS } else { 1 };
        Ok(Box::new(move |server| time(server).is_some_and(|time| time.0 / unit == wanted / unit)))
    };
    Ok(Some(match name {
        "name" | "display_name" => matching(|server| server.name.clone())?,
        "description" | "display_description" => {
            matching(|server| server.description.clone().unwrap_or_default())?
        }
        "access_ip_v4" => matching(|server| server.details.access_ipv4.clone())?,
        "access_ip_v6" => matching(|server| server.details.access_ipv6.clone())?,
        "kernel_id" | "ramdisk_id" => matching(|_| String::new())?,
        "root_device_name" => matching(|_| format!("/dev/{ROOT_DEVICE}"))?,
        "launch_index" => equal(|server| server.launch_index)?,
        "power_state" => equal(|server| power_state(server).into())?,
        "progress" => equal(|_| 0)?,
        "created_at" => at(|server| Some(server.created_at))?,
        "launched_at" => at(|server| server.launched_at)?,
        "terminated_at" => at(|server| server.terminated_at)?,
        "auto_disk_config" => {
            let is_auto = match &*value.to_uppercase() {
                "AUTO" => true,
                "MANUAL" => false,
                _ => call.flag(name)? == Some(true),
            };
            Box::new(move |server| server.details.auto_disk_config == is_auto)
        }
        "locked_by" if !matches!(value, "admin" | "owner") => {
            return Err(invalid(name, value, "admin or owner"));
        }
        "locked_by" => {
            let by_admin = value == "admin";
            Box::new(move |server| server.details.lock.as_ref().is_some_and(|lock| lock.by_admin == by_admin))
        }
        "tags" => Box::new(move |server| tags.is_subset(&server.details.tags)),
        "tags-any" => Box::new(move |server| !tags.is_disjoint(&server.details.tags)),
        "not-tags" => Box::new(move |server| !tags.is_subset(&server.details.tags)),
        "not-tags-any" => Box::new(move |server| tags.is_disjoint(&server.details.tags)),
        _ => return Ok(None),
    }))
}

/// The filters `ip` and `ip6`. They ask the network service, because a port's addresses can change at any time.
pub struct AddressFilter {
    ipv4: Option<Regex>,
    ipv6: Option<Regex>,
}

impl AddressFilter {
    pub fn new(call: &Call) -> Result<AddressFilter> {
        let pattern = |name: &str| call.query.get(name).map(regex).transpose();
        Ok(AddressFilter { ipv4: pattern("ip")?, ipv6: pattern("ip6")? })
    }

    /// Removes the servers that have no matching fixed address.
    pub async fn apply(&self, compute: &Compute, servers: &mut Vec<Server>) -> Result<()> {
        if self.ipv4.is_none() && self.ipv6.is_none() {
            return Ok(());
        }
        let around = Surroundings::with_ports(compute, servers).await?;
        servers.retain(|server| {
            let addresses = around.fixed_addresses(server);
            let has = |pattern: &Option<Regex>, is_family: fn(&IpAddr) -> bool| {
                let mut texts = addresses.iter().filter(|ip| is_family(ip)).map(ToString::to_string);
                pattern.as_ref().is_none_or(|pattern| texts.any(|text| pattern.is_match(&text)))
            };
            has(&self.ipv4, IpAddr::is_ipv4) && has(&self.ipv6, IpAddr::is_ipv6)
        });
        Ok(())
    }
}
