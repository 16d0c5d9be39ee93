//! The user who runs Kodiak, and the child processes that work as that user.

use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use anyhow::{Context, Result, bail, ensure};
use kodiak_node::config::data;
use kodiak_node::config::endpoints::shell_word;
use kodiak_node::output::complain;

use super::Setup;

/// The package's user.
pub const PACKAGED: &str = "kodiak";
/// The variables that answer this command's questions. A child gets them only if it needs them.
const ANSWERS: [&str; 4] = ["KODIAK_DATA", "KODIAK_TOKEN", "KODIAK_DATABASE", "KODIAK_CLIENT_PROFILE"];

/// A user and its data directory.
pub struct Account {
    pub name: String,
    pub uid: u32,
    pub gid: u32,
    home: PathBuf,
    pub folder: PathBuf,
    /// This program.
    pub program: PathBuf,
}

impl Account {
    pub fn choose(options: &Setup, folder: PathBuf) -> Result<Account> {
        let has_node = folder.join(data::CONFIG).exists();
        if options.data.is_none() && !has_node {
            refuse_node_elsewhere()?;
        }

        // An empty directory of root is a mount point, and gets the user as its owner.
        let owner = folder.metadata().ok().map(|it| it.uid()).filter(|uid| has_node || *uid != 0);
        let user = options.user.clone().or(owner.map(|uid| uid.to_string())).unwrap_or(PACKAGED.into());
        let account = Account::look_up(&user, folder)?;
        if let Some(owner) = owner.filter(|owner| *owner != account.uid) {
            bail!(
                "{} belongs to the user with ID {owner}, not to {user}. Leave out --user",
                account.folder.display()
            );
        }

        let is_foreign = account.folder.read_dir().is_ok_and(|mut entries| {
            entries.any(|entry| entry.is_ok_and(|entry| entry.file_name() != "lost+found"))
        });
        ensure!(
            owner.is_some() || account.uid == 0 || !is_foreign,
            "{} has files of root, but no node. Empty it, or choose another directory with --data",
            account.folder.display()
        );
        Ok(account)
    }

    /// `user` is a name or an ID.
    fn look_up(user: &str, folder: PathBuf) -> Result<Account> {
        let entry = capture(tool("getent").args(["passwd", "--", user])).ok().with_context(|| {
            format!(
                "there is no user {user}. Install the package kodiak-cloud, or name another user with --user"
            )
        })?;
        let [name, _, uid, gid, _, home, _] = entry.trim_end().split(':').collect::<Vec<_>>()[..] else {
            bail!("cannot parse the entry of the user {user} in the user database");
        };
        Ok(Account {
            name: name.to_owned(),
            uid: uid.parse()?,
            gid: gid.parse()?,
            home: home.into(),
            folder,
            program: std::env::current_exe().context("cannot find this program")?,
        })
    }

    /// Creates the data directory, unless it exists, and makes the user its owner.
    pub fn make_folder(&self) -> Result<()> {
        // The user must be able to pass through the parents.
        let parent = self.folder.parent().unwrap_or(Path::new("/"));
        let created = std::fs::DirBuilder::new().recursive(true).mode(0o755).create(parent);
        created.with_context(|| format!("cannot create directory {}", parent.display()))?;
        data::make_folder(&self.folder)?;
        self.take(&self.folder)
    }

    /// Makes the user the owner of a directory, but not of its contents.
    pub fn take(&self, folder: &Path) -> Result<()> {
        std::os::unix::fs::lchown(folder, Some(self.uid), Some(self.gid))
            .with_context(|| format!("cannot make {} the owner of {}", self.name, folder.display()))
    }

    /// `setpriv`, ready for a program and its arguments. Unlike `Command::uid`, it sets the user's groups, such as `kvm`.
    pub fn switch(&self, capabilities: &[&str]) -> Command {
        let mut command = tool("setpriv");
        command.args(["--reuid", &self.uid.to_string(), "--regid", &self.gid.to_string(), "--init-groups"]);
        if !capabilities.is_empty() {
            let list = capabilities.join(",+");
            command.args([format!("--inh-caps=+{list}"), format!("--ambient-caps=+{list}")]);
        }
        command.env("HOME", &self.home).env("USER", &self.name).arg("--");
        command
    }

    /// A command of Kodiak for the data directory, as the user.
    pub fn kodiak(&self, arguments: &[&str]) -> Command {
        let mut command = self.switch(&[]);
        command.arg(&self.program).args(arguments).arg("--data").arg(&self.folder);
        command
    }

    /// The same command as the operator types it.
    pub fn shown(&self, arguments: &str) -> String {
        let is_default = self.name == PACKAGED && self.has_packaged_folder();
        let data = if is_default { String::new() } else { format!(" --data {}", shell_word(&self.folder)) };
        format!("sudo -u {} kodiak {arguments}{data}", self.name)
    }

    pub fn has_packaged_folder(&self) -> bool {
        self.folder == data::resolve(data::SYSTEM.as_ref())
    }
}

/// `kodiak up` keeps its data in the home directory. A new cloud beside that node is rarely what the operator wants.
fn refuse_node_elsewhere() -> Result<()> {
    let caller =
        std::env::var("SUDO_USER").ok().and_then(|user| Account::look_up(&user, PathBuf::new()).ok());
    let of_caller = caller.map(|caller| caller.home.join(".local/share/kodiak"));
    match of_caller.into_iter().chain([data::default_folder()]).find(|it| it.join(data::CONFIG).exists()) {
        Some(other) => bail!(
            "{0} has a node. To use it, add --data {0}. For a new one, add --data {1}",
            shell_word(other),
            data::SYSTEM
        ),
        None => Ok(()),
    }
}

/// A program of the system. Root's environment may hold secrets, so the child gets little of it.
pub fn tool(program: impl AsRef<std::ffi::OsStr>) -> Command {
    let is_kept = |name: &str| {
        ["LANG", "TZ"].contains(&name) || name.starts_with("KODIAK_") && !ANSWERS.contains(&name)
    };
    let kept = std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_kept));

    let mut command = Command::new(program);
    command.env_clear().envs(kept).current_dir("/");
    command.env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
    command
}

/// Runs a command to its end, whatever its exit status.
pub fn attempt(command: &mut Command, input: &[u8]) -> Result<Output> {
    let program = command.get_program().display().to_string();
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().with_context(|| format!("cannot run {program}"))?;
    if let Some(mut pipe) = child.stdin.take() {
        // If the child has ended already, its output says why.
        let _ = pipe.write_all(input);
    }
    child.wait_with_output().with_context(|| format!("cannot wait for {program}"))
}

/// Returns the standard output of a command that has succeeded, and passes its warnings on.
pub fn checked(output: &Output) -> Result<String> {
    checked_except(output, None)
}

/// Like [`checked`], but drops the warnings that contain `expected`.
pub fn checked_except(output: &Output, expected: Option<&str>) -> Result<String> {
    let printed = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() {
        let message = errors.trim();
        ensure!(!message.is_empty(), "a child process has failed ({})", output.status);
        bail!("{}", message.strip_prefix("Error: ").unwrap_or(message));
    }

    let warnings = errors.lines().chain(printed.lines()).filter(|line| line.starts_with("Warning: "));
    for warning in warnings.filter(|warning| expected.is_none_or(|text| !warning.contains(text))) {
        complain(format_args!("{warning}"));
    }
    Ok(printed.into_owned())
}

/// Runs a command that must succeed, and returns its standard output.
pub fn capture(command: &mut Command) -> Result<String> {
    checked(&attempt(command, &[])?)
}
