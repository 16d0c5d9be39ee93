//! A NETCONF session (RFC 6241) through the `ssh` program (RFC 6242).

use std::io;
use std::process::Stdio;
use std::time::Duration;

use kodiak_service::{Error, Result};
use serde::Deserialize;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::{sleep, timeout};

use super::Switch;

const BASE: &str = "urn:ietf:params:xml:ns:netconf:base:1.0";
const VERSION_1_0: &str = "urn:ietf:params:netconf:base:1.0";
const VERSION_1_1: &str = "urn:ietf:params:netconf:base:1.1";
const CANDIDATE: &str = "urn:ietf:params:netconf:capability:candidate:1.0";
const WRITABLE_RUNNING: &str = "urn:ietf:params:netconf:capability:writable-running:1.0";
const END_OF_MESSAGE: &str = "]]>]]>";
const MAX_MESSAGE_BYTES: u64 = 16 << 20;
const MAX_DIAGNOSTIC_BYTES: u64 = 4096;
/// netconfd overlooks a request that it reads together with the hello. The pause makes that rare, and the shorter
/// timeout of the first request leads to a new session if it happens.
const HELLO_PAUSE: Duration = Duration::from_millis(300);
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// A commit can take many seconds on a real switch.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// Only the configured key and host keys count. `ssh` reads no configuration, asks nothing and writes no file.
const SSH_OPTIONS: &[&str] = &[
    "BatchMode=yes",
    "StrictHostKeyChecking=yes",
    "GlobalKnownHostsFile=/dev/null",
    "UpdateHostKeys=no",
    "PreferredAuthentications=publickey",
    "IdentitiesOnly=yes",
    "IdentityAgent=none",
    "ConnectTimeout=10",
    "LogLevel=ERROR",
];

pub struct Session {
    ssh: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    is_chunked: bool,
    /// The datastore that is edited.
    target: &'static str,
    last_id: u32,
}

#[derive(Deserialize)]
struct Hello {
    capabilities: Capabilities,
}

#[derive(Deserialize)]
struct Capabilities {
    capability: Vec<String>,
}

#[derive(Deserialize)]
struct Reply {
    #[serde(rename = "@message-id")]
    id: Option<u32>,
    #[serde(default, rename = "rpc-error")]
    errors: Vec<RpcError>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct RpcError {
    error_tag: String,
    error_severity: String,
    error_message: String,
}

fn failed(step: &str, problem: impl std::fmt::Display) -> Error {
    Error::Unavailable(format!("NETCONF {step} failed: {problem}"))
}

impl Session {
    pub async fn open(switch: &Switch) -> Result<Session> {
        let mut command = Command::new("ssh");
        command.args(["-F", "/dev/null", "-T"]).args(SSH_OPTIONS.iter().map(|option| format!("-o{option}")));
        command.arg(format!("-oUserKnownHostsFile={}", switch.known_hosts_file.display()));
        command.arg("-i").arg(&switch.key_file).args(["-l", &switch.user, "-p", &switch.port.to_string()]);
        command.args(["-s", "--", &switch.host, "netconf"]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut ssh = command.spawn().map_err(|error| {
            failed("connection", format!("cannot run ssh: {error}. Install openssh-client."))
        })?;
        let (Some(input), Some(output)) = (ssh.stdin.take(), ssh.stdout.take()) else {
            return Err(Error::internal("ssh has no pipes"));
        };
        let output = BufReader::new(output);
        let mut session = Session { ssh, input, output, is_chunked: false, target: "running", last_id: 0 };
        session.greet().await?;
        Ok(session)
    }

    async fn greet(&mut self) -> Result<()> {
        let hello = format!(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?><hello xmlns=\"{BASE}\"><capabilities>\
             <capability>{VERSION_1_0}</capability><capability>{VERSION_1_1}</capability></capabilities></hello>"
        );
        // RFC 6241, section 8.1: neither peer may wait for the other's hello.
        self.send("connection", &hello).await?;
        let theirs = self.receive("connection").await?;
        let theirs: Hello = quick_xml::de::from_str(&theirs).map_err(|error| failed("hello", error))?;
        let has = |wanted: &str| theirs.capabilities.capability.iter().any(|found| found.trim() == wanted);
        self.is_chunked = has(VERSION_1_1);
        if has(CANDIDATE) {
            self.target = "candidate";
        } else if !has(WRITABLE_RUNNING) {
            return Err(failed(
                "hello",
                "the switch has neither a candidate nor a writable running datastore",
            ));
        }
        sleep(HELLO_PAUSE).await;
        Ok(())
    }

    /// It fails while the candidate has uncommitted changes, so a commit never includes those of an operator.
    pub async fn lock(&mut self) -> Result<()> {
        let target = format!("<target><{}/></target>", self.target);
        timeout(LOCK_TIMEOUT, self.call("lock", &target))
            .await
            .map_err(|error| failed("lock", error))?
            .map(drop)
    }

    /// Returns the whole reply.
    pub async fn get_config(&mut self, filter: &str) -> Result<String> {
        let content =
            format!("<source><{}/></source><filter type=\"subtree\">{filter}</filter>", self.target);
        self.call("get-config", &content).await
    }

    /// Merges `config` into the running configuration.
    pub async fn edit_config(&mut self, config: &str) -> Result<()> {
        self.call("edit-config", &format!("<target><{}/></target><config>{config}</config>", self.target))
            .await?;
        if self.target == "candidate" {
            self.call("commit", "").await?;
        }
        Ok(())
    }

    /// Releases the lock as well.
    pub async fn close(mut self) -> Result<()> {
        self.call("close-session", "").await.map(drop)
    }

    async fn call(&mut self, operation: &str, content: &str) -> Result<String> {
        self.last_id += 1;
        let request = format!(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?><rpc xmlns=\"{BASE}\" xmlns:nc=\"{BASE}\" message-id=\"{}\">\
             <{operation}>{content}</{operation}></rpc>",
            self.last_id
        );
        self.send(operation, &request).await?;
        let text = self.receive(operation).await?;
        let reply: Reply = quick_xml::de::from_str(&text).map_err(|error| failed(operation, error))?;
        if let Some(error) = reply.errors.iter().find(|error| error.error_severity.trim() != "warning") {
            return Err(failed(
                operation,
                format!("{}: {}", error.error_tag.trim(), error.error_message.trim()),
            ));
        }
        if reply.id != Some(self.last_id) {
            return Err(failed(operation, "the reply is for another request"));
        }
        Ok(text)
    }

    async fn send(&mut self, step: &str, message: &str) -> Result<()> {
        let framed = match self.is_chunked {
            true => format!("\n#{}\n{message}\n##\n", message.len()),
            false => format!("{message}{END_OF_MESSAGE}"),
        };
        let outcome = timeout(REPLY_TIMEOUT, self.input.write_all(framed.as_bytes())).await;
        self.explain(step, outcome.unwrap_or_else(|elapsed| Err(elapsed.into()))).await
    }

    async fn receive(&mut self, step: &str) -> Result<String> {
        let outcome = timeout(REPLY_TIMEOUT, read_message(&mut self.output, self.is_chunked)).await;
        self.explain(step, outcome.unwrap_or_else(|elapsed| Err(elapsed.into()))).await
    }

    /// Adds what `ssh` printed, such as a wrong host key, to an error.
    async fn explain<T>(&mut self, step: &str, outcome: io::Result<T>) -> Result<T> {
        let error = match outcome {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        let mut printed = Vec::new();
        if let Some(stderr) = self.ssh.stderr.take() {
            let mut stderr = stderr.take(MAX_DIAGNOSTIC_BYTES);
            let _ = timeout(Duration::from_secs(1), stderr.read_to_end(&mut printed)).await;
        }
        Err(failed(step, format!("{error}. {}", String::from_utf8_lossy(&printed).trim())))
    }
}

async fn read_message(stream: &mut (impl AsyncBufRead + Unpin), is_chunked: bool) -> io::Result<String> {
    let mut stream = stream.take(MAX_MESSAGE_BYTES);
    let incomplete = || io::Error::other("the session ended, or a message exceeds 16 MiB");
    let mut message = Vec::new();
    if is_chunked {
        loop {
            let mut line = String::new();
            if stream.read_line(&mut line).await? == 0 {
                return Err(incomplete());
            }
            let size = match line.trim() {
                "" => continue,
                "##" => break,
                header => header.strip_prefix('#').and_then(|size| size.parse::<u64>().ok()),
            };
            let size = size.ok_or_else(|| io::Error::other("invalid chunk header"))?;
            (&mut stream).take(size).read_to_end(&mut message).await?;
        }
    } else {
        while !message.ends_with(END_OF_MESSAGE.as_bytes()) {
            if stream.read_until(b'>', &mut message).await? == 0 {
                return Err(incomplete());
            }
        }
        message.truncate(message.len() - END_OF_MESSAGE.len());
    }
    Ok(String::from_utf8_lossy(&message).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_hello_is_sent_to_a_switch_that_waits_for_it() {
        let hello = format!(
            "<hello><capabilities><capability>{CANDIDATE}</capability></capabilities></hello>{END_OF_MESSAGE}"
        );
        let mut command = Command::new("sh");
        command.args(["-c", r#"head -c1 > /dev/null; echo "$0"; exec sleep 600"#, &hello]).kill_on_drop(true);
        let mut ssh = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (input, output) = (ssh.stdin.take().unwrap(), BufReader::new(ssh.stdout.take().unwrap()));
        let mut session = Session { ssh, input, output, is_chunked: false, target: "running", last_id: 0 };
        session.greet().await.unwrap();
        assert_eq!(session.target, "candidate");
    }

    #[tokio::test]
    async fn both_framings_are_read_and_broken_ones_are_refused() {
        let mut stream = &b"<a/>]]>]]>\n#2\n<b\n#2\n/>\n##\n"[..];
        assert_eq!(read_message(&mut stream, false).await.unwrap(), "<a/>");
        assert_eq!(read_message(&mut stream, true).await.unwrap(), "<b/>");
        for broken in ["\n#9\n<b/>", "\n#x\n", "<a/>]]>"] {
            for is_chunked in [true, false] {
                assert!(read_message(&mut broken.as_bytes(), is_chunked).await.is_err(), "{broken:?}");
            }
        }
        let mut endless = BufReader::new(tokio::io::repeat(b'a'));
        assert!(read_message(&mut endless, false).await.is_err());
    }
}
