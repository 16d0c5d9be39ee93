//! The project's networks as a picture. Each network is a horizontal line, with routers and servers between the lines.

use askama::Template;

use super::floating_ips::{FLOATING_IPS, FloatingIp};
use super::networks::{self, NETWORKS, Network, Port, SUBNETS, Subnet};
use super::routers::{ROUTERS, Router};
use super::servers::{SERVERS, Server};
use crate::api::Id;
use crate::assets::asset;
use crate::context::Context;
use crate::error::Result;
use crate::i18n::t;
use crate::ui::{Badge, Notice, Page, Table, Tone};

const MAX_DEVICES: usize = 100;
const MARGIN: usize = 24;
const ROW_HEIGHT: usize = 150;
/// From a network's line to the top of the boxes below it.
const DROP: usize = 40;
const BOX_HEIGHT: usize = 56;
const COLUMN_WIDTH: usize = 194;
/// Room for the networks' names, left of the first column.
const LABEL_WIDTH: usize = 150;
const MAX_LABEL: usize = 17;

#[derive(Template)]
#[template(path = "topology.html")]
struct Picture {
    width: usize,
    height: usize,
    lines: Vec<Line>,
    devices: Vec<Device>,
}

struct Line {
    name: String,
    ranges: String,
    href: String,
    is_external: bool,
    y: usize,
}

struct Device {
    name: String,
    address: String,
    href: String,
    icon: &'static str,
    tone: Tone,
    /// The lines that it is connected to, in ascending order.
    rows: Vec<usize>,
    x: usize,
    y: usize,
}

fn line_y(row: usize) -> usize {
    2 * MARGIN + row * ROW_HEIGHT
}

fn shorten(name: &str) -> String {
    match name.char_indices().nth(MAX_LABEL) {
        Some((end, _)) => format!("{}…", &name[..end]),
        None => name.to_owned(),
    }
}

/// Puts each device below its first network, in the first column that is free along all of its connections.
/// Returns the number of columns.
fn place(devices: &mut [Device], rows: usize) -> usize {
    let mut next_free = vec![0; rows];
    for device in devices {
        let (Some(&first), Some(&last)) = (device.rows.first(), device.rows.last()) else { continue };
        let gaps = &mut next_free[first..last.max(first + 1)];
        let column = gaps.iter().copied().max().unwrap_or(0);
        gaps.fill(column + 1);
        device.x = MARGIN + LABEL_WIDTH + column * COLUMN_WIDTH;
        device.y = line_y(first) + DROP;
    }
    next_free.into_iter().max().unwrap_or(0)
}

struct Inventory {
    networks: Vec<Network>,
    subnets: Vec<Subnet>,
    routers: Vec<Router>,
    servers: Vec<Server>,
    ports: Vec<Port>,
    floating_ips: Vec<FloatingIp>,
}

impl Inventory {
    async fn fetch(cx: &Context) -> Result<Inventory> {
        let own = [("project_id", cx.project().0.as_str())];
        let (mut networks, subnets, routers, servers, ports, floating_ips) = tokio::try_join!(
            NETWORKS.all::<Network>(cx, &[]),
            SUBNETS.all(cx, &[]),
            ROUTERS.all(cx, &[]),
            SERVERS.all(cx, &[]),
            networks::ports(cx, &own),
            FLOATING_IPS.all(cx, &[]),
        )?;
        networks.retain(|it| it.is_external || it.shared || it.project_id.as_ref() == Some(cx.project()));
        networks.sort_by_key(|network| (!network.is_external, network.named.name.clone()));
        Ok(Inventory { networks, subnets, routers, servers, ports, floating_ips })
    }

    fn ports_of(&self, device: &Id) -> impl Iterator<Item = &Port> {
        self.ports.iter().filter(move |port| port.device_id == *device)
    }

    fn rows(&self, device: &Id, gateway: Option<&Id>) -> Vec<usize> {
        let is_connected =
            |id: &Id| gateway == Some(id) || self.ports_of(device).any(|port| port.network_id == *id);
        (0..self.networks.len()).filter(|row| is_connected(&self.networks[*row].named.id)).collect()
    }

    fn lines(&self) -> Vec<Line> {
        let line = |(row, network): (usize, &Network)| {
            let subnets = self.subnets.iter().filter(|subnet| subnet.network_id == network.named.id);
            Line {
                name: shorten(network.named.label()),
                ranges: subnets.take(1).map(|subnet| subnet.cidr.as_str()).collect(),
                href: NETWORKS.href(&network.named.id),
                is_external: network.is_external,
                y: line_y(row),
            }
        };
        self.networks.iter().enumerate().map(line).collect()
    }

    fn devices(&self) -> Vec<Device> {
        let routers = self.routers.iter().map(|router| Device {
            name: shorten(router.named.label()),
            address: t("Router").into(),
            href: ROUTERS.href(&router.named.id),
            icon: ROUTERS.icon,
            tone: Tone::Good,
            rows: self.rows(&router.named.id, router.external_network()),
            x: 0,
            y: 0,
        });
        let servers = self.servers.iter().map(|server| {
            let port = self.ports_of(&server.named.id).next();
            let floating = port
                .and_then(|port| self.floating_ips.iter().find(|ip| ip.port_id.as_ref() == Some(&port.id)));
            Device {
                name: shorten(server.named.label()),
                address: shorten(
                    floating
                        .map(|ip| ip.floating_ip_address.as_str())
                        .or(port.map(Port::address))
                        .unwrap_or(""),
                ),
                href: SERVERS.href(&server.named.id),
                icon: SERVERS.icon,
                tone: Badge::of(server.known_status()).tone,
                rows: self.rows(&server.named.id, None),
                x: 0,
                y: 0,
            }
        });
        routers.chain(servers).filter(|device| !device.rows.is_empty()).take(MAX_DEVICES + 1).collect()
    }
}

pub async fn page(cx: Context) -> Result<Page> {
    let inventory = Inventory::fetch(&cx).await?;
    let mut page = Page::new(t("Topology"));
    page.buttons = vec![NETWORKS.button("create", &[]), ROUTERS.button("create", &[])];
    let (lines, mut devices) = (inventory.lines(), inventory.devices());
    if lines.is_empty() {
        return Ok(page.block(&Table::new(t("Topology"), []).empty("topology", NETWORKS.empty)));
    }
    if devices.len() > MAX_DEVICES {
        devices.truncate(MAX_DEVICES);
        page = page.block(&Notice {
            tone: Tone::Neutral,
            text: t("Only the first 100 routers and servers are shown.").into(),
        });
    }
    let columns = place(&mut devices, lines.len()).max(4);
    let width = 2 * MARGIN + LABEL_WIDTH + columns * COLUMN_WIDTH;
    let height = line_y(lines.len() - 1) + DROP + BOX_HEIGHT + MARGIN;
    Ok(page.block(&Picture { width, height, lines, devices }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_box_lies_on_another_devices_connection() {
        let device = |rows: &[usize]| {
            let (name, address, href) = Default::default();
            Device { name, address, href, icon: "", tone: Tone::Good, rows: rows.to_vec(), x: 0, y: 0 }
        };
        let mut devices = [device(&[0, 2]), device(&[1]), device(&[2]), device(&[0, 1])];
        assert_eq!(place(&mut devices, 3), 2);
        assert_eq!(devices.map(|device| (device.x - MARGIN - LABEL_WIDTH) / COLUMN_WIDTH), [0, 1, 0, 1]);
    }
}
