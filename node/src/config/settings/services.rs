//! The sections of the services besides identity.

use std::net::SocketAddr;
use std::path::Path;

use super::Settings;

/// Where a service is configured to be.
pub struct Address {
    /// The listen address.
    pub listen: SocketAddr,
    /// The URL that clients use, if it differs.
    pub public_url: Option<String>,
}

impl Address {
    /// Copies the two keys of a section.
    pub fn new(listen: SocketAddr, public_url: &Option<String>) -> Address {
        Address { listen, public_url: public_url.clone() }
    }
}

/// The name and address of each service that has a section, in the order in which they start.
pub fn addresses(settings: &Settings) -> impl Iterator<Item = (&'static str, Address)> + use<> {
    let sections = [
        ("image", settings.image.as_ref().map(|own| Address::new(own.listen, &own.public_url))),
        ("volume", settings.volume.as_ref().map(|own| Address::new(own.listen, &own.public_url))),
        ("network", settings.network.as_ref().map(|own| Address::new(own.listen, &own.public_url))),
        ("compute", settings.compute.as_ref().map(|own| Address::new(own.listen, &own.public_url))),
        ("dashboard", settings.dashboard.as_ref().map(|own| Address::new(own.listen, &own.public_url))),
    ];
    sections.into_iter().filter_map(|(name, address)| Some((name, address?)))
}

/// Resolves the relative paths in these sections against the folder of the configuration file.
pub(super) fn resolve_paths(settings: &mut Settings, folder: &Path) {
    if let Some(file) = settings.image_catalogue.as_mut().and_then(|own| own.file.as_mut()) {
        *file = folder.join(&*file);
    }
    if let Some(own) = &mut settings.volume {
        own.place_in(folder);
    }
    if let Some(own) = &mut settings.compute {
        let folder = std::path::absolute(folder.join(".")).unwrap_or_else(|_| folder.to_owned());
        for path in [&mut own.console.novnc, &mut own.hypervisor.folder] {
            *path = folder.join(&*path);
        }
    }
}
