//! An OVSDB client (RFC 7047) for the northbound database. It makes one call at a time.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use crate::model::PortId;

const DATABASE: &str = "OVN_Northbound";
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
const READ_SIZE: usize = 64 * 1024;

pub struct Client {
    stream: UnixStream,
    frames: Frames,
    /// Bytes not yet written. They are kept here so that a cancelled wait leaves no half message.
    outgoing: Vec<u8>,
    /// Whether each logical port that changed is enabled and up.
    pub link_states: HashMap<PortId, bool>,
}

impl Client {
    /// Connects and monitors the link state of all logical ports.
    pub async fn connect(socket: &Path) -> io::Result<Client> {
        let stream = UnixStream::connect(socket).await?;
        let mut client =
            Client { stream, frames: Frames::default(), outgoing: Vec::new(), link_states: HashMap::new() };
        let request = json!([DATABASE, null, { "Logical_Switch_Port": { "columns": ["up", "enabled"] } }]);
        let initial = client.call("monitor", request).await?;
        client.note_updates(&initial);
        Ok(client)
    }

    /// Runs the operations in one transaction and returns their results.
    pub async fn transact(&mut self, mut operations: Vec<Value>) -> io::Result<Vec<Value>> {
        operations.insert(0, DATABASE.into());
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
