//! The names in a certificate that Kodiak issues.

use std::collections::BTreeSet;
use std::net::IpAddr;

use hyper::Uri;

use super::settings::tls::is_valid_name;
use crate::config::public_name;
use crate::config::settings::Settings;
use crate::config::settings::services::{self, Address};

/// The addresses of all client listeners.
pub fn addresses(settings: &Settings) -> Vec<Address> {
    let mut addresses = vec![Address::new(settings.proxy.listen, &settings.proxy.public_url)];
    addresses.extend(settings.metrics.listen.map(|listen| Address::new(listen, &None)));
    addresses.extend(settings.identity.iter().map(|own| Address::new(own.listen, &own.public_url)));
    addresses
        .extend(settings.compute.iter().map(|own| Address::new(own.console.listen, &own.console.public_url)));
    addresses.extend(services::addresses(settings).map(|(_, address)| address));
    addresses
}

/// Every host name and IP address by which clients may reach this node, in canonical form.
pub fn wanted(settings: &Settings) -> BTreeSet<String> {
    let mut names: Vec<String> = ["localhost", "*.localhost", "127.0.0.1", "::1"].map(Into::into).into();
    names.extend(settings.tls.iter().flat_map(|tls| tls.names.clone()));
    names.extend(settings.name.clone());
    names.extend(settings.cluster.address.map(|ip| ip.to_string()));
    let proxy = &settings.proxy;
    for domain in proxy.s3.domains.iter().chain(&proxy.swift.storage_domains).chain(&proxy.website.domains) {
        let domain = domain.trim_matches('.');
        names.extend([domain.to_owned(), format!("*.{domain}")]);
    }
    let addresses = addresses(settings);
    for Address { listen, public_url } in &addresses {
        names.push(listen.ip().to_string());
        let url = public_url.as_ref().and_then(|url| url.parse::<Uri>().ok());
        names.extend(url.as_ref().and_then(Uri::host).map(|host| host.trim_matches(['[', ']']).to_owned()));
    }
    if addresses.iter().any(|address| address.listen.ip().is_unspecified()) {
        names.extend(machine_names());
        names.extend(settings.cluster.listen.map(|listen| listen.ip().to_string()));
    }
    let canonical =
        |name: String| name.parse::<IpAddr>().map_or_else(|_| name.to_lowercase(), |ip| ip.to_string());
    names.into_iter().filter(|name| is_valid_name(name)).map(canonical).collect()
}

/// The host name and the IPv4 addresses of this machine.
fn machine_names() -> Vec<String> {
    let host_name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let addresses = public_name::own_addresses().into_iter().map(|address| address.to_string());
    addresses.chain([host_name.trim().to_owned()]).collect()
}
