//! An OVSDB client (RFC 7047) for OVN's databases. It makes one call at a time.

use std::collections::HashMap;
use std::io;
use std::time::Duration;

use kodiak_host::{DatabaseStream, Host};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use crate::model::PortId;

/// How long one server of an external database has to accept a client.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
const READ_SIZE: usize = 64 * 1024;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Schema {
    Northbound,
    Southbound,
}

impl Schema {
    fn name(self) -> &'static str {
        match self {
            Schema::Northbound => "OVN_Northbound",
            Schema::Southbound => "OVN_Southbound",
        }
    }
}

pub struct Client {
    stream: DatabaseStream,
    schema: Schema,
    frames: Frames,
    /// Bytes not yet written. They are kept here so that a cancelled wait leaves no half message.
    outgoing: Vec<u8>,
    /// Whether each logical port that changed is enabled and up.
    pub link_states: HashMap<PortId, bool>,
}

impl Client {
    /// Connects to the host's built-in database, or to the first usable server of the external one.
    pub async fn connect(host: &Host, schema: Schema) -> io::Result<Client> {
        let is_northbound = schema == Schema::Northbound;
        let Some(external) = &host.settings().ovn else {
            let socket =
                if is_northbound { host.northbound_socket() } else { host.southbound_database_socket() };
            return Ok(Client::new(Box::new(UnixStream::connect(socket).await?), schema));
        };
        let (addresses, mut failures) =
            (if is_northbound { &external.northbound } else { &external.southbound }, Vec::new());
        for address in addresses {
            let attempt = async {
                let mut client =
                    Client::new(external.connect(address).await.map_err(io::Error::other)?, schema);
                client.check_server().await.map(|()| client)
            };
            match tokio::time::timeout(CONNECT_TIMEOUT, attempt).await {
                Ok(Ok(client)) => return Ok(client),
                Ok(Err(error)) => failures.push(format!("{address}: {error}")),
                Err(_) => failures.push(format!("{address}: timed out")),
            }
        }
        Err(io::Error::other(format!(
            "no server of {} is usable ({}); check [host.ovn]",
            schema.name(),
            failures.join("; ")
        )))
    }

    fn new(stream: DatabaseStream, schema: Schema) -> Client {
        Client {
            stream,
            schema,
            frames: Frames::default(),
            outgoing: Vec::new(),
            link_states: HashMap::new(),
        }
    }

    /// Refuses a member of a cluster whose data may be old. The driver compares rows before it writes them, so it needs
    /// the northbound leader. A server without a cluster calls itself the leader.
    async fn check_server(&mut self) -> io::Result<()> {
        let condition = json!([["name", "==", self.schema.name()]]);
        let select = json!({"op": "select", "table": "Database", "where": condition, "columns": ["connected", "leader"]});
        let result = self.call("transact", json!(["_Server", select])).await?;
        let row = &result[0]["rows"][0];
        if row["connected"] != true {
            return Err(io::Error::other("the server lacks the database or has lost its cluster"));
        }
        if self.schema == Schema::Northbound && row["leader"] != true {
            return Err(io::Error::other("the server is not the leader"));
        }
        Ok(())
    }

    /// Monitors the link state of all logical ports.
    pub async fn monitor_ports(&mut self) -> io::Result<()> {
        let request =
            json!([self.schema.name(), null, { "Logical_Switch_Port": { "columns": ["up", "enabled"] } }]);
        let initial = self.call("monitor", request).await?;
        self.note_updates(&initial);
        Ok(())
    }

    /// Runs the operations in one transaction and returns their results.
    pub async fn transact(&mut self, mut operations: Vec<Value>) -> io::Result<Vec<Value>> {
        operations.insert(0, self.schema.name().into());
        let Value::Array(results) = self.call("transact", operations.into()).await? else {
            return Err(io::Error::other("the result of an OVSDB transaction is not an array"));
        };
        match results.iter().find(|result| result.get("error").is_some()) {
            Some(failure) => Err(io::Error::other(format!("OVSDB transaction failed: {failure}"))),
            None => Ok(results),
        }
    }

    async fn call(&mut self, method: &str, params: Value) -> io::Result<Value> {
        let mut request = json!({ "id": 0, "method": method });
        request["params"] = params;
        serde_json::to_writer(&mut self.outgoing, &request)?;
        drop(request);
        let response = async {
            loop {
                if let Some(response) = self.receive().await? {
                    return io::Result::Ok(response);
                }
            }
        };
        let mut response = tokio::time::timeout(CALL_TIMEOUT, response).await??;
        match &response["error"] {
            Value::Null => Ok(response["result"].take()),
            error => Err(io::Error::other(format!("OVSDB {method} failed: {error}"))),
        }
    }

    /// Handles the next message, and returns it if it is a response. It is safe to cancel.
    pub async fn receive(&mut self) -> io::Result<Option<Value>> {
        while !self.outgoing.is_empty() {
            let written = self.stream.write(&self.outgoing).await?;
            self.outgoing.drain(..written);
        }
        // TLS buffers what it is given.
        self.stream.flush().await?;
        self.outgoing.shrink_to(READ_SIZE);
        let message = loop {
            if let Some(message) = self.frames.next()? {
                break message;
            }
            self.frames.buffer.reserve(READ_SIZE);
            if self.stream.read_buf(&mut self.frames.buffer).await? == 0 {
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "OVSDB closed the connection"));
            }
        };
        match message["method"].as_str() {
            None => return Ok(Some(message)),
            Some("echo") => {
                let reply = json!({ "id": message["id"], "result": message["params"], "error": null });
                serde_json::to_writer(&mut self.outgoing, &reply)?;
            }
            Some("update") => self.note_updates(&message["params"][1]),
            Some(_) => {}
        }
        Ok(None)
    }

    fn note_updates(&mut self, tables: &Value) {
        for (uuid, update) in tables["Logical_Switch_Port"].as_object().into_iter().flatten() {
            let row = &update["new"];
            self.link_states.insert(uuid.as_str().into(), row["up"] == true && row["enabled"] != false);
        }
    }
}

/// Splits a stream into JSON objects, which OVSDB sends without separators. It looks at each byte once.
#[derive(Default)]
struct Frames {
    buffer: Vec<u8>,
    scanned: usize,
    depth: usize,
    in_string: bool,
    escaped: bool,
}

impl Frames {
    fn next(&mut self) -> io::Result<Option<Value>> {
        while let Some(&byte) = self.buffer.get(self.scanned) {
            self.scanned += 1;
            match byte {
                _ if self.escaped => self.escaped = false,
                b'\\' => self.escaped = true,
                b'"' => self.in_string = !self.in_string,
                _ if self.in_string => {}
                b'{' => self.depth += 1,
                b'}' if self.depth > 1 => self.depth -= 1,
                b'}' => {
                    let message = serde_json::from_slice(&self.buffer[..self.scanned])?;
                    *self = Frames { buffer: self.buffer.split_off(self.scanned), ..Frames::default() };
                    return Ok(Some(message));
                }
                _ => {}
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_found_wherever_the_stream_is_split() {
        let messages = [json!({"a": "}\"{\\", "b": {"c": []}}), json!({}), json!({"d": "\\"})];
        let stream = messages.iter().map(Value::to_string).collect::<String>();
        for size in 1..=stream.len() {
            let (mut frames, mut found) = (Frames::default(), Vec::new());
            for chunk in stream.as_bytes().chunks(size) {
                frames.buffer.extend(chunk);
                found.extend(std::iter::from_fn(|| frames.next().unwrap()));
            }
            assert_eq!(found, messages, "chunks of {size}");
        }
    }
}
