//! The commands that show what the store is doing. Clients choose the names that they print, so all text is escaped.

mod chunks;
pub mod top;
pub mod trace;
pub mod usage;

use anyhow::Result;
use hyper::Method;
use kodiak_node::output::say;
use kodiak_node::s3_client::Connection;
use kodiak_proxy::observe::printable;
use serde::Serialize;
use serde_json::Value;

const INVALID_RESPONSE: &str = "cannot parse the server's response";

fn ask(server: &Connection, route: &str, query: &Value) -> Result<Vec<u8>> {
    let sent = server.send(|client| client.request(Method::POST, route, "", query.to_string().into_bytes()));
    sent.map_err(|error| match error.to_string().split_once(':') {
        Some(("MethodNotAllowed" | "NotImplemented", _)) => error.context(format!(
            "the node at {} runs a release before 0.4.0. Upgrade it, or use another node",
            server.endpoint()
        )),
        _ => error,
    })
}

fn print_json(value: &impl Serialize) -> Result<()> {
    say!("{}", printable(&serde_json::to_string(value)?));
    Ok(())
}

/// Aligns figures to the right. The name comes last, where its length and width do not matter.
fn table<const N: usize>(heading: [&str; N], rows: impl Iterator<Item = [String; N]>) -> Vec<String> {
    let rows: Vec<[String; N]> = [heading.map(str::to_owned)].into_iter().chain(rows).collect();
    let widths: Vec<usize> =
        (0..N - 1).map(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0)).collect();

    let line = |row: &[String; N]| {
        let figures: Vec<String> =
            row.iter().zip(&widths).map(|(cell, width)| format!("{cell:>width$}")).collect();
        format!("{}  {}", figures.join("  "), row[N - 1])
    };
    rows.iter().map(line).collect()
}

fn print_lines(lines: &[String]) {
    say!("{}", lines.iter().map(|line| printable(line)).collect::<Vec<_>>().join("\n"));
}
