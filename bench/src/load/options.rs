//! The command line of `load`.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::{Args, ValueEnum};

use super::endpoint::{Endpoint, EndpointsFile, S3Entry, SwiftEntry};
use super::mix::{Mix, Operation, OperationArg};
use super::transport::{Transport, tls_config};
use crate::units::{Sizes, parse_duration, parse_size};

/// An API.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Api {
    /// Signature Version 4, path-style
    S3,
    /// v1 login and token
    Swift,
}

/// How much of each GET response is compared with the bytes written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Verify {
    /// Every byte
    Full,
    /// The length, the object's identity and 64 bytes of each read from the socket
    Sampled,
}

/// An S3 checksum algorithm.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Checksum {
    /// The default of the AWS SDKs
    Crc32,
}

/// How objects are uploaded and downloaded.
#[derive(Clone, Copy, Debug)]
pub struct Transfer {
    pub verify: Verify,
    pub checksum: Option<Checksum>,
    /// Bytes per ranged GET.
    pub range: Option<u64>,
    /// Bytes per part of a multipart upload.
    pub part_size: Option<u64>,
}

impl Transfer {
    fn of(args: &LoadArgs, api: Api) -> anyhow::Result<Transfer> {
        let range = args.range.as_deref().map(parse_size).transpose()?;
        let part_size = args.part_size.as_deref().map(parse_size).transpose()?;
        if range.is_some_and(|bytes| bytes < 16) || part_size == Some(0) {
            bail!("--range must be at least 16 bytes, and --part-size must not be 0");
        }
        if api == Api::Swift && (part_size.is_some() || args.checksum.is_some()) {
            bail!("--part-size and --checksum need the S3 API");
        }
        Ok(Transfer { verify: args.verify, checksum: args.checksum, range, part_size })
    }
}

/// What `load` takes.
#[derive(Args, Clone, Debug)]
#[command(args_override_self = true)]
pub struct LoadArgs {
    /// S3 endpoint, such as http://127.0.0.1:8080
    #[arg(long, value_name = "URL", help_heading = "Endpoint", conflicts_with_all = ["swift", "endpoints"])]
    s3: Option<String>,
    #[arg(long, help_heading = "Endpoint", requires = "s3", env = "AWS_ACCESS_KEY_ID")]
    access_key: Option<String>,
    #[arg(long, help_heading = "Endpoint", env = "AWS_SECRET_ACCESS_KEY", hide_env_values = true)]
    secret_key: Option<String>,
    /// Token of temporary credentials, with --s3. An endpoints file has it as `s3.session_token`
    #[arg(long, help_heading = "Endpoint", env = "AWS_SESSION_TOKEN", hide_env_values = true)]
    session_token: Option<String>,
    #[arg(long, help_heading = "Endpoint", default_value = "us-east-1")]
    region: String,
    /// Sign the SHA-256 of each body instead of using UNSIGNED-PAYLOAD
    #[arg(long, help_heading = "Endpoint")]
    signed_payload: bool,
    /// Swift auth URL, such as http://127.0.0.1:8080/auth/v1.0
    #[arg(long, value_name = "AUTH_URL", help_heading = "Endpoint", conflicts_with = "endpoints")]
    swift: Option<String>,
    #[arg(long, help_heading = "Endpoint", env = "ST_USER")]
    user: Option<String>,
    #[arg(long, help_heading = "Endpoint", env = "ST_KEY", hide_env_values = true)]
    key: Option<String>,
    /// The endpoints.json that `kodiak up` writes
    #[arg(long, value_name = "FILE", help_heading = "Endpoint")]
    endpoints: Option<PathBuf>,
    /// API to use with --endpoints
    #[arg(long, value_enum, help_heading = "Endpoint", default_value = "s3")]
    api: Api,
    /// PEM file with the certificate authorities to trust for https://; defaults to ca_file in --endpoints
    #[arg(long, value_name = "FILE", help_heading = "Endpoint")]
    ca_file: Option<PathBuf>,
    /// Bucket or container; created if missing
    #[arg(long, help_heading = "Endpoint", default_value = "kodiak-bench")]
    bucket: String,
    /// Object name prefix; a slash is appended
    #[arg(long, help_heading = "Endpoint", default_value = "load")]
    prefix: String,

    #[arg(long, value_enum, help_heading = "Work", default_value = "mixed")]
    op: OperationArg,
    /// Operation weights for --op mixed
    #[arg(long, help_heading = "Work", default_value = "put=30,get=60,delete=5,head=5")]
    mix: String,
    /// Size of every object
    #[arg(long, help_heading = "Work", default_value = "4KiB", conflicts_with = "sizes")]
    size: String,
    /// Sizes with weights, such as 4KiB:80,1MiB:20
    #[arg(long, help_heading = "Work")]
    sizes: Option<String>,
    /// Number of workers, each with its own connection; a list gives one run per value
    #[arg(long, help_heading = "Work", default_value = "8", value_delimiter = ',')]
    concurrency: Vec<usize>,
    /// Warm-up time before measurement starts
    #[arg(long, help_heading = "Work", default_value = "2s")]
    warmup: String,
    /// Maximum measurement time; defaults to 10s unless --count or --passes is set
    #[arg(long, help_heading = "Work")]
    duration: Option<String>,
    /// Maximum number of operations to measure
    #[arg(long, help_heading = "Work")]
    count: Option<u64>,
    /// Number of objects to prepare for operations that need existing objects
    #[arg(long, help_heading = "Work", default_value = "1000")]
    objects: usize,
    /// Make put overwrite prepared objects instead of creating new ones
    #[arg(long, help_heading = "Work")]
    overwrite: bool,
    /// Start with the objects listed in this file, if it exists, and update it afterwards; implies --keep.
    /// Use the same bucket, prefix, sizes and seed each time
    #[arg(long, value_name = "FILE", help_heading = "Work")]
    object_list: Option<PathBuf>,
    /// With --op get: read every object this many times in random order, without a warm-up, then stop
    #[arg(long, help_heading = "Work")]
    passes: Option<usize>,
    /// Make get read a random, aligned range of this size
    #[arg(long, value_name = "SIZE", help_heading = "Work")]
    range: Option<String>,
    /// Make put use a multipart upload with parts of this size
    #[arg(long, value_name = "SIZE", help_heading = "Work", conflicts_with = "checksum")]
    part_size: Option<String>,
    /// Send a checksum with put (as a header over HTTP, as an aws-chunked trailer over HTTPS) and request it
    /// with get
    #[arg(long, value_enum, help_heading = "Work")]
    checksum: Option<Checksum>,
    /// How much of each downloaded object to verify
    #[arg(long, value_enum, help_heading = "Work", default_value = "full")]
    verify: Verify,
    /// Page size for list
    #[arg(long, help_heading = "Work", default_value = "1000")]
    page: usize,
    /// Random seed for object content and the choice of operations
    #[arg(long, help_heading = "Work", default_value = "1")]
    seed: u64,
    /// Request timeout
    #[arg(long, help_heading = "Work", default_value = "60s")]
    timeout: String,
    /// Disable delayed ACKs (TCP_QUICKACK); some servers stall for 40 ms otherwise
    #[arg(long, help_heading = "Work")]
    quickack: bool,
    /// Number of client threads
    #[arg(long, help_heading = "Work", default_value = "1")]
    threads: usize,

    /// Report CPU time per operation for this process and its children; may be repeated
    #[arg(long, value_name = "PID", help_heading = "Report")]
    server_pid: Vec<u32>,
    /// Write the full report to this file as JSON
    #[arg(long, value_name = "FILE", help_heading = "Report")]
    json: Option<PathBuf>,
    /// Write an SVG chart of throughput against concurrency to this file
    #[arg(long, value_name = "FILE", help_heading = "Report")]
    svg: Option<PathBuf>,
    /// Keep the objects after the run
    #[arg(long, help_heading = "Report")]
    keep: bool,
}

/// The same, checked.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Where requests go.
    pub endpoint: Endpoint,
    /// Which API it is.
    pub api: Api,
    /// Bucket or container.
    pub bucket: String,
    /// Names begin with it.
    pub prefix: String,
    /// Operations.
    pub mix: Arc<Mix>,
    /// Operations as text.
    pub operation: String,
    /// Sizes of objects.
    pub sizes: Sizes,
    /// Of each run.
    pub concurrency: Vec<usize>,
    /// Before it counts.
    pub warmup: Duration,
    /// How long it counts, at most.
    pub duration: Option<Duration>,
    /// How many operations it counts, at most.
    pub count: Option<u64>,
    /// That are prepared.
    pub objects: usize,
    /// Names on a page.
    pub page: usize,
    /// Of content and choices.
    pub seed: u64,
    /// Of an answer.
    pub timeout: Duration,
    /// Socket and TLS settings.
    pub transport: Transport,
    /// How objects are uploaded and downloaded.
    pub transfer: Transfer,
    /// Carries objects between invocations.
    pub object_list: Option<PathBuf>,
    /// Of the client.
    pub threads: usize,
    /// Of the server.
    pub server_pids: Vec<u32>,
    /// For the report.
    pub json: Option<PathBuf>,
    /// For the picture.
    pub svg: Option<PathBuf>,
    /// Whether objects stay.
    pub keep: bool,
}

impl Settings {
    /// Checks the command line.
    pub fn of(mut args: LoadArgs) -> anyhow::Result<Settings> {
        let (endpoint, api) = endpoint(&mut args)?;
        let transfer = Transfer::of(&args, api)?;
        let tls = args.ca_file.as_deref().map(tls_config).transpose()?;
        if args.concurrency.contains(&0) || args.threads == 0 || args.page == 0 || args.prefix.is_empty() {
            bail!("--concurrency, --threads, --page and --prefix must not be empty or 0");
        }
        let mut mix = Mix::of(args.op, &args.mix)?;
        mix.overwrite = args.overwrite;
        mix.passes = args.passes;
        if args.passes.is_some() && !mix.is_only(Operation::Get) {
            bail!("--passes needs --op get");
        }
        let operation = match args.op {
            OperationArg::Mixed => format!("mixed {}", args.mix),
            OperationArg::Put if args.overwrite => "put (overwriting)".into(),
            op => format!("{op:?}").to_lowercase(),
        };
        let sizes = match &args.sizes {
            Some(sizes) => Sizes::parse(sizes)?,
            None => Sizes::one(parse_size(&args.size)?),
        };
        let default = (args.count.is_none() && args.passes.is_none()).then(|| "10s".to_string());
        Ok(Settings {
            endpoint,
            api,
            bucket: args.bucket,
            prefix: args.prefix,
            mix: Arc::new(mix),
            operation,
            sizes,
            concurrency: args.concurrency,
            warmup: if args.passes.is_some() { Duration::ZERO } else { parse_duration(&args.warmup)? },
            duration: args.duration.or(default).as_deref().map(parse_duration).transpose()?,
            count: args.count,
            objects: args.objects,
            page: args.page,
            seed: args.seed,
            timeout: parse_duration(&args.timeout)?,
            transport: Transport { quickack: args.quickack, tls },
            transfer,
            threads: args.threads,
            server_pids: args.server_pid,
            json: args.json,
            svg: args.svg,
            keep: args.keep || args.object_list.is_some(),
            object_list: args.object_list,
        })
    }

    /// Workers for preparing and cleaning up.
    pub fn most_concurrent(&self) -> usize {
        self.concurrency.iter().copied().max().unwrap_or(1).max(16)
    }
}

/// Also fills in `--server-pid` and `--ca-file` from the endpoints file.
fn endpoint(args: &mut LoadArgs) -> anyhow::Result<(Endpoint, Api)> {
    if let Some(path) = &args.endpoints {
        let file = EndpointsFile::read(path)?;
        if args.server_pid.is_empty() {
            args.server_pid.extend(file.pid.into_iter().chain(file.pids));
        }
        args.ca_file = args.ca_file.take().or(file.ca_file);
        let missing = || format!("{} has no {:?} endpoint", path.display(), args.api);
        return Ok(match args.api {
            Api::S3 => (Endpoint::of_s3(file.s3.with_context(missing)?, args.signed_payload), Api::S3),
            Api::Swift => (Endpoint::of_swift(file.swift.with_context(missing)?), Api::Swift),
        });
    }
    if let Some(url) = args.s3.clone() {
        let access_key = args.access_key.clone().context("--s3 needs --access-key")?;
        let secret_key = args.secret_key.clone().context("--s3 needs --secret-key")?;
        let entry = S3Entry {
            url,
            access_key,
            secret_key,
            session_token: args.session_token.clone(),
            region: args.region.clone(),
        };
        return Ok((Endpoint::of_s3(entry, args.signed_payload), Api::S3));
    }
    let auth_url = args.swift.clone().context("specify --s3, --swift or --endpoints")?;
    let user = args.user.clone().context("--swift needs --user")?;
    let key = args.key.clone().context("--swift needs --key")?;
    Ok((Endpoint::of_swift(SwiftEntry { auth_url, user, key }), Api::Swift))
}
