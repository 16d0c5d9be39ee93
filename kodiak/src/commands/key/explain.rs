//! `kodiak key explain`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Args;
use hyper::Method;
use kodiak_node::output::say;
use kodiak_proxy::s3::EXPLAIN_ROUTE;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::Common;

pub const HELP: &str = "Examples:
  kodiak key explain user/app s3:GetObject photos/a.jpg
  kodiak key explain anonymous s3:ListBucket photos/2026/ --source-ip 192.0.2.7
  kodiak key explain ASIAEXAMPLE s3:PutObject photos/a.jpg --session-token-file token.txt
It checks one action, and neither object lock nor quotas.
Exit status: 0 if allowed, 3 if denied, 1 or 2 after an error.";
const DENIED: i32 = 3;
/// Far longer than any token, so the server refuses a file that was cut here.
const MAX_TOKEN_FILE: u64 = 16 << 10;

/// See [`super::KeyCommand::Explain`].
#[derive(Args, Debug)]
pub struct Explain {
    /// An access key of any kind, user/NAME or role/NAME in IAM, or anonymous.
    caller: String,
    /// A policy action, such as `s3:GetObject`.
    action: String,
    /// The bucket, with the object key or the prefix of a listing. `s3:ListAllMyBuckets` takes none.
    #[arg(value_name = "BUCKET[/KEY]")]
    resource: Option<String>,
    /// The file with the session token of a temporary access key, or - for standard input.
    #[arg(long, value_name = "FILE")]
    session_token_file: Option<PathBuf>,
    /// The object's version, for actions such as `s3:GetObjectVersion`.
    #[arg(long, value_name = "ID")]
    version_id: Option<String>,
    /// The client's address. Default: that of this command.
    #[arg(long, value_name = "ADDRESS")]
    source_ip: Option<IpAddr>,
    /// Whether the client uses HTTPS. Default: as this command does.
    #[arg(long, value_name = "BOOL")]
    secure: Option<bool>,
    /// A request header that conditions test. Can be repeated.
    #[arg(long, value_name = "NAME:VALUE")]
    header: Vec<String>,
    #[command(flatten)]
    common: Common,
}

#[derive(Serialize, Deserialize)]
struct Explanation {
    caller: String,
    allowed: bool,
    reason: String,
}

fn read_token(path: &Path) -> Result<String> {
    let read = |source: &mut dyn Read| io::read_to_string(source.take(MAX_TOKEN_FILE));
    let text = if path == "-" {
        read(&mut io::stdin())
    } else {
        File::open(path).and_then(|mut file| read(&mut file))
    };
    // The message omits the path, which may be a token that was passed by mistake.
    let text = text.context("cannot read the file of --session-token-file")?;
    let token = text.trim_start_matches('\u{feff}').trim();
    ensure!(!token.is_empty(), "the session token in {} is empty", path.display());
    Ok(token.to_owned())
}

fn parse_headers(lines: &[String]) -> Result<BTreeMap<String, &str>> {
    let mut headers = BTreeMap::new();
    for line in lines {
        let (name, value) =
            line.split_once(':').with_context(|| format!("--header {line:?} is not NAME:VALUE"))?;
        ensure!(
            headers.insert(name.to_lowercase(), value.trim()).is_none(),
            "--header {name} is given twice"
        );
    }
    Ok(headers)
}

pub fn run(arguments: Explain) -> Result<()> {
    let resource = arguments.resource.as_deref().unwrap_or_default();
    let path = ["s3://", "arn:aws:s3:::"]
        .iter()
        .find_map(|prefix| resource.strip_prefix(prefix))
        .unwrap_or(resource);
    let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
    let question = json!({
        "caller": arguments.caller,
        "session_token": arguments.session_token_file.as_deref().map(read_token).transpose()?,
        "action": arguments.action,
        "bucket": bucket,
        "key": key,
        "version_id": arguments.version_id,
        "source_ip": arguments.source_ip,
        "secure": arguments.secure,
        "headers": parse_headers(&arguments.header)?,
    });
    let body =
        arguments.common.target.call(Method::POST, EXPLAIN_ROUTE, "", question.to_string().into_bytes())?;
    let explanation: Explanation = serde_json::from_slice(&body)
        .context("unexpected response: the server may be too old to explain requests")?;
    let Explanation { caller, allowed, reason } = &explanation;
    if arguments.common.json {
        say!("{}", serde_json::to_string_pretty(&explanation)?);
    } else {
        say!("{} for {caller}.\n{reason}", if *allowed { "Allowed" } else { "Denied" });
    }
    if !allowed {
        std::process::exit(DENIED);
    }
    Ok(())
}
