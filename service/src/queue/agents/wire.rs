//! The stream's protobuf messages. A tag keeps its meaning for ever.
//!
//! | From | Message | When |
//! | --- | --- | --- |
//! | agent | `Report { topic, version }` | First |
//! | conductor | `Order { welcome }` | First |
//! | agent | `Report { state }` | Any time, one at a time |
//! | conductor | `Order { reply }` | After each state report |
//! | agent | `Report { ready }` | Once, after the resync |
//! | conductor | `Order { call, task, step, .. }` | After `ready` |
//! | agent | `Report { call, data or error }` | When the step has ended |

use prost::Message;

use crate::error::{Error, Result};
use crate::queue::Task;
use crate::queue::store::Failure;

/// The newest protocol version of this build.
pub const VERSION: u32 = 1;
/// The oldest protocol version that this build still speaks.
pub const OLDEST_VERSION: u32 = 1;
/// The largest task, state report or reply in bytes. It leaves 4 KiB of tonic's message limit for the other fields.
pub const MAX_PAYLOAD: usize = (4 << 20) - 4096;
/// Errors end up in the database and in logs.
const MAX_ERROR_CHARS: usize = 2048;

/// What an agent is asked to do.
#[derive(Clone, PartialEq, Message)]
pub struct Order {
    /// Its answer names it.
    #[prost(uint64, tag = "1")]
    pub call: u64,
    #[prost(string, tag = "2")]
    pub task: String,
    /// Empty: nobody waits for this call any more.
    #[prost(string, tag = "3")]
    pub step: String,
    #[prost(bool, tag = "4")]
    pub undo: bool,
    /// The task, as JSON.
    #[prost(string, tag = "5")]
    pub data: String,
    /// Id of the client's request that it is for.
    #[prost(string, optional, tag = "6")]
    pub request: Option<String>,
    /// Set only in the first message of a session.
    #[prost(message, optional, tag = "7")]
    pub welcome: Option<Welcome>,
    /// Set if this is the response to a state report.
    #[prost(message, optional, tag = "8")]
    pub reply: Option<Reply>,
}

/// What an agent says: at first its topic, then what came of each call.
#[derive(Clone, PartialEq, Message)]
pub struct Report {
    #[prost(uint64, tag = "1")]
    pub call: u64,
    #[prost(string, tag = "2")]
    pub topic: String,
    /// The task as the step left it.
    #[prost(string, tag = "3")]
    pub data: String,
    /// Of the error; zero if there is none.
    #[prost(uint32, tag = "4")]
    pub status: u32,
    #[prost(string, tag = "5")]
    pub error: String,
    /// In the hello: the newest protocol version of the agent. Zero for a stream without a session.
    #[prost(uint32, tag = "6")]
    pub version: u32,
    /// The agent has resynchronized and accepts orders.
    #[prost(bool, tag = "7")]
    pub ready: bool,
    /// A state report. The agent waits for the reply before it sends another.
    #[prost(bytes = "vec", optional, tag = "8")]
    pub state: Option<Vec<u8>>,
}

/// The conductor's response to the hello.
#[derive(Clone, PartialEq, Message)]
pub struct Welcome {
    /// The version that both sides speak.
    #[prost(uint32, tag = "1")]
    pub version: u32,
    #[prost(int64, tag = "2")]
    pub epoch: i64,
}

/// The conductor's response to a state report.
#[derive(Clone, PartialEq, Message)]
pub struct Reply {
    #[prost(bytes = "vec", tag = "1")]
    pub payload: Vec<u8>,
    /// The HTTP status of the error, or zero.
    #[prost(uint32, tag = "2")]
    pub status: u32,
    #[prost(string, tag = "3")]
    pub error: String,
}

impl Report {
    pub fn of_step(call: u64, result: Result<String>) -> Report {
        match result.and_then(|data| check_size("step result", data.len()).map(|()| data)) {
            Ok(data) => Report { call, data, ..Report::default() },
            Err(error) => {
                let Reply { status, error, .. } = Reply::of_error(&error);
                Report { call, status, error, ..Report::default() }
            }
        }
    }
}

impl Reply {
    pub fn of(result: Result<Vec<u8>>) -> Reply {
        match result.and_then(|payload| check_size("reply", payload.len()).map(|()| payload)) {
            Ok(payload) => Reply { payload, ..Reply::default() },
            Err(error) => Reply::of_error(&error),
        }
    }

    fn of_error(error: &Error) -> Reply {
        let Failure { status, text } = Failure::from(error);
        Reply { payload: Vec::new(), status: u32::try_from(status).unwrap_or(500), error: printable(&text) }
    }
}

/// The error that the peer sent, if any.
pub fn outcome(status: u32, error: &str) -> Result<()> {
    match status {
        0 => Ok(()),
        _ => Err(Failure { status: status.into(), text: printable(error) }.error()),
    }
}

/// PostgreSQL refuses NUL in text, and other control characters could forge log lines.
fn printable(text: &str) -> String {
    text.chars().take(MAX_ERROR_CHARS).map(|it| if it.is_control() { ' ' } else { it }).collect()
}

/// An oversized message would end the stream, and be sent again on the next one.
pub fn check_size(what: &str, bytes: usize) -> Result<()> {
    if bytes > MAX_PAYLOAD {
        return Err(Error::Invalid(format!(
            "The agent message ({what}) has {bytes} bytes, but the limit is {MAX_PAYLOAD}."
        )));
    }
    Ok(())
}

/// Only a task without [`Task::STEP_NAMES`] falls back to the name of the enum variant.
pub fn step_name<T: Task>(step: T::Step) -> String {
    let declared = T::STEPS.iter().zip(T::STEP_NAMES).find(|(known, _)| **known == step);
    declared.map_or_else(|| format!("{step:?}"), |(_, name)| (*name).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queue::tests::{House, Step};

    fn bytes(message: &impl Message) -> String {
        hex::encode(message.encode_to_vec())
    }

    #[test]
    fn messages_keep_their_encoding() {
        let order = Order {
            call: 1,
            task: "t".into(),
            step: step_name::<House>(Step::Build),
            undo: true,
            data: "{}".into(),
            request: Some("r".into()),
            welcome: Some(Welcome { version: 1, epoch: 9 }),
            reply: Some(Reply { payload: vec![7], status: 409, error: "e".into() }),
        };
        let step = "08011201741a056275696c6420012a027b7d320172";
        assert_eq!(bytes(&order), format!("{step}3a040801100942090a01071099031a0165"));
        let report = Report {
            call: 1,
            topic: "t".into(),
            data: "{}".into(),
            status: 503,
            error: "e".into(),
            version: 1,
            ready: true,
            state: Some(Vec::new()),
        };
        assert_eq!(bytes(&report), "08011201741a027b7d20f7032a0165300138014200");
    }

    #[test]
    fn errors_from_the_peer_are_short_and_printable() {
        let error = outcome(409, &format!("a\0b\n{}", "c".repeat(5000))).unwrap_err().to_string();
        assert!(error.starts_with("a b c") && error.len() == MAX_ERROR_CHARS, "{error}");
    }

    #[test]
    fn an_oversized_result_becomes_an_error() {
        let report = Report::of_step(3, Ok("a".repeat(MAX_PAYLOAD + 1)));
        assert_eq!((report.call, report.status, report.data.len()), (3, 400, 0));
    }
}
