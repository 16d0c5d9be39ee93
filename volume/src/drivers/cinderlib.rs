//! Volumes on anything that a driver of OpenStack Cinder knows. PyPI's `cinderlib` runs the driver in a child process, which
//! is asked by JSON lines (`cinderlib.py`); the bytes are reached by QEMU's own initiators.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;

use async_trait::async_trait;
use kodiak_service::nbd::Device;
use kodiak_service::{Error, Result};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::Mutex;

use super::qemu::{Opened, QemuDevice};
use super::{Disk, Driver, Room};
use crate::model::GIB;
use crate::settings::DriverOptions;

const PROGRAM: &str = include_str!("cinderlib.py");

/// A back end that a driver of Cinder's knows.
pub struct CinderlibDriver {
    given: Arc<Given>,
    sockets: Arc<Path>,
}

struct Given {
    python: PathBuf,
    options: DriverOptions,
    state: PathBuf,
    /// It does one thing after the other. None: it has ended, and is started again.
    child: Mutex<Option<Running>>,
    /// What it said last: it may take minutes for something else.
    room: parking_lot::Mutex<Option<Room>>,
}

struct Running {
    requests: ChildStdin,
    answers: Lines<BufReader<ChildStdout>>,
    last: u64,
    _child: Child,
}

#[derive(Deserialize)]
struct Answer {
    #[serde(default)]
    ok: Value,
    error: Option<String>,
    #[serde(default)]
    missing: bool,
}

impl Given {
    async fn start(&self) -> Result<Running> {
        let mut python = Command::new(&self.python);
        python
            .args(["-W", "ignore", "-u", "-c", PROGRAM])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true);
        let started = python.spawn();
        let mut child = started
            .map_err(|error| Error::internal(format!("cannot run {}: {error}", self.python.display())))?;
        let (Some(requests), Some(answers)) = (child.stdin.take(), child.stdout.take()) else {
            return Err(Error::internal("the cinderlib process has no stdin or stdout pipe"));
        };
        let answers = BufReader::new(answers).lines();
        let mut running = Running { requests, answers, last: 0, _child: child };
        let begin = json!({ "backend": self.options.0, "state": self.state });
        running.ask(&begin).await?;
        Ok(running)
    }

    async fn ask(&self, request: Value) -> Result<Value> {
        let mut child = self.child.lock().await;
        let mut running = match child.take() {
            Some(running) => running,
            None => self.start().await?,
        };
        let answer = running.next(request).await?;
        // It stays away if it did not answer.
        *child = Some(running);
        match answer.error {
            None => Ok(answer.ok),
            Some(_) if answer.missing => Err(Error::Conflict("The volume data is missing.".into())),
            Some(error) => Err(Error::internal(format!("cinderlib: {error}"))),
        }
    }
}

impl Running {
    async fn next(&mut self, mut request: Value) -> Result<Answer> {
        self.last += 1;
        request["id"] = self.last.into();
        let answer = self.ask(&request).await?;
        serde_json::from_value(answer).map_err(Error::internal)
    }

    async fn ask(&mut self, request: &Value) -> Result<Value> {
        self.requests.write_all(format!("{request}\n").as_bytes()).await.map_err(Error::internal)?;
        let answer = self.answers.next_line().await.map_err(Error::internal)?;
        let answer = answer.ok_or_else(|| Error::internal("cinderlib exited unexpectedly: see its log"))?;
        let answer: Value = serde_json::from_str(&answer).map_err(Error::internal)?;
        match answer["id"].is_null().then(|| answer["error"].as_str()).flatten() {
            Some(error) => Err(Error::internal(format!("cinderlib failed to start: {error}"))),
            None => Ok(answer),
        }
    }
}

/// GiB that have so many bytes.
fn gib(size: u64) -> u64 {
    size.div_ceil(GIB).max(1)
}

/// What Cinder tells a machine to connect to, in QEMU's words.
fn opened(connection: &Value, options: &DriverOptions) -> Result<Opened> {
    let data = &connection["data"];
    let text = |name: &str| match &data[name] {
        Value::String(text) => Ok(text.clone()),
        Value::Number(number) => Ok(number.to_string()),
        _ => Err(Error::internal(format!("the driver's connection info has no {name}"))),
    };
    match connection["type"].as_str().unwrap_or_default() {
        "iscsi" => {
            // It is let in by this name.
            let initiator = connection["initiator"].as_str().unwrap_or_default();
            let opened = Opened::by("iscsi").with("transport", "tcp").with("initiator-name", initiator);
            let opened = opened.with("portal", &text("target_portal")?);
            let opened = opened.with("target", &text("target_iqn")?).with("lun", &text("target_lun")?);
            match text("auth_password") {
                Ok(password) => {
                    let opened = opened.with("user", &text("auth_username")?);
                    Ok(opened.with_secret("password-secret", &password))
                }
                Err(_) => Ok(opened),
            }
        }
        "rbd" => {
            let name = text("name")?;
            let (pool, image) =
                name.split_once('/').ok_or_else(|| Error::internal("RBD name has no pool"))?;
            let mut opened = Opened::by("rbd").with("pool", pool).with("image", image);
            if let Some(conf) = options.0.get("rbd_ceph_conf").and_then(Value::as_str) {
                opened = opened.with("conf", conf);
            }
            if let Ok(user) = text("auth_username") {
                opened = opened.with("user", &user);
            }
            Ok(opened)
        }
        "local" | "file" => Ok(Opened::file(Path::new(&text("device_path")?))),
        other => {
            let text = format!("The connection type {other} is not supported. Use iSCSI or RBD.");
            Err(Error::NotImplemented(text))
        }
    }
}

impl CinderlibDriver {
    /// Opens a back end. `python` has `cinderlib`, `state` is what that remembers.
    pub async fn open(
        (python, options, state): (&Path, &DriverOptions, &Path),
        sockets: &Path,
    ) -> Result<CinderlibDriver> {
        let given = Given {
            python: python.to_owned(),
            options: options.clone(),
            state: state.to_owned(),
            child: Mutex::default(),
            room: parking_lot::Mutex::default(),
        };
        let driver = CinderlibDriver { given: Arc::new(given), sockets: sockets.into() };
        driver.ask("room", Value::Null).await?;
        Ok(driver)
    }

    /// Whoever stops waiting does not stop it: it would be half done.
    async fn ask(&self, operation: &str, with: Value) -> Result<Value> {
        let mut request = Map::from_iter([("op".to_owned(), operation.into())]);
        request.extend(with.as_object().cloned().unwrap_or_default());
        let given = self.given.clone();
        let asked = tokio::spawn(async move { given.ask(request.into()).await });
        asked.await.map_err(Error::internal)?
    }
}

#[async_trait]
impl Driver for CinderlibDriver {
    async fn create(&self, disk: &Disk, size: u64) -> Result<()> {
        self.ask("create", json!({ "name": disk.to_string(), "size": gib(size) })).await.map(drop)
    }

    async fn copy(&self, from: &Disk, to: &Disk, size: u64) -> Result<()> {
        let copy = json!({ "from": from.to_string(), "to": to.to_string(), "size": gib(size) });
        self.ask("copy", copy).await.map(drop)
    }

    /// Cinder's drivers cannot make a volume shorter: one that was to grow and did not stays long.
    async fn resize(&self, disk: &Disk, size: u64) -> Result<()> {
        self.ask("resize", json!({ "name": disk.to_string(), "size": gib(size) })).await.map(drop)
    }

    async fn delete(&self, disk: &Disk) -> Result<()> {
        self.ask("delete", json!({ "name": disk.to_string() })).await.map(drop)
    }

    async fn open(&self, disk: &Disk) -> Result<Arc<dyn Device>> {
        let connection = self.ask("connect", json!({ "name": disk.to_string() })).await?;
        Ok(Arc::new(QemuDevice::open(opened(&connection, &self.given.options)?, &self.sockets).await?))
    }

    async fn path(&self, _: &Disk) -> Result<Option<PathBuf>> {
        Ok(None)
    }

    async fn room(&self) -> Result<Room> {
        if self.given.child.try_lock().is_err()
            && let Some(room) = *self.given.room.lock()
        {
            return Ok(room);
        }
        let room = self.ask("room", Value::Null).await?;
        // Some say "infinite" or "unknown".
        let bytes = |of: &str| room[of].as_f64().map_or(u64::MAX / 2, |gib| (gib * GIB as f64) as u64);
        let room = Room { total: bytes("total"), free: bytes("free") };
        *self.given.room.lock() = Some(room);
        Ok(room)
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Clearing, contract};
    use super::*;

    #[test]
    fn connections_are_qemus() {
        let opened = |connection| opened(&connection, &DriverOptions(Map::new()));
        let with = json!({ "type": "iscsi", "initiator": "iqn.2008-11.org.linux-kvm:h", "data": {
            "target_portal": "10.0.0.1:3260", "target_iqn": "iqn.2010-10.org:v", "target_lun": 1,
            "auth_method": "CHAP", "auth_username": "u", "auth_password": "secret",
        }});
        let expected = Opened::by("iscsi").with("transport", "tcp");
        let expected = expected.with("initiator-name", "iqn.2008-11.org.linux-kvm:h");
        let expected = expected.with("portal", "10.0.0.1:3260");
        let expected = expected.with("target", "iqn.2010-10.org:v").with("lun", "1").with("user", "u");
        assert!(opened(with).unwrap() == expected.with_secret("password-secret", "secret"));
        assert!(opened(json!({ "type": "fibre_channel", "data": {} })).is_err());
    }

    #[test]
    fn a_local_block_device_is_opened_as_a_device() {
        use rustix::fs::{CWD, FileType, Mode, mknodat};
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("device");
        // No device has the number 0, and the node is never opened.
        if mknodat(CWD, &path, FileType::BlockDevice, Mode::RUSR, 0).is_err() {
            eprintln!("skipped: creating a device node needs CAP_MKNOD");
            return;
        }
        let connection = json!({ "type": "local", "data": { "device_path": path } });
        let expected = Opened::by("host_device").with("filename", path.to_str().unwrap());
        assert!(opened(&connection, &DriverOptions(Map::new())).unwrap() == expected);
    }

    #[tokio::test]
    #[ignore = "needs cinderlib, $KODIAK_CINDERLIB, and storage, $KODIAK_CINDER_OPTIONS: make backends"]
    async fn a_driver_of_cinders() {
        let python = PathBuf::from(std::env::var("KODIAK_CINDERLIB").unwrap());
        let options = std::env::var("KODIAK_CINDER_OPTIONS").unwrap();
        let options = DriverOptions(serde_json::from_str(&options).unwrap());
        let folder = tempfile::tempdir().unwrap();
        let state = folder.path().join("state.sqlite");
        let open = || CinderlibDriver::open((&python, &options, &state), folder.path());
        contract::holds(&open().await.unwrap(), false).await;
        // What was made before a restart is known after it.
        let disk = Disk::Volume("kept".into());
        open().await.unwrap().create(&disk, GIB).await.unwrap();
        let again = Clearing::new(open().await.unwrap(), &state);
        assert_eq!(again.open(&disk).await.unwrap().size(), GIB);
        let (attached, snapshot) = (again.open(&disk).await.unwrap(), Disk::Snapshot("kept".into()));
        attached.write(0, "kept".into()).await.and(attached.flush().await).unwrap();
        again.resize(&disk, 2 * GIB).await.unwrap();
        again.copy(&disk, &snapshot, 2 * GIB).await.unwrap();
        for (device, size) in [(attached, GIB), (again.open(&snapshot).await.unwrap(), 2 * GIB)] {
            assert_eq!((device.size(), device.read(0..4).await.unwrap().concat()), (size, b"kept".to_vec()));
        }
        contract::delete(&again, &snapshot).await;
        contract::delete(&again, &disk).await;
    }
}
