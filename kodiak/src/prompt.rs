//! Asks for a secret or a confirmation on the terminal.

use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::os::fd::{AsFd, AsRawFd};

use anyhow::ensure;
use clap::Args;
use kodiak_node::output::complain;
use rustix::process::{Signal, getpid, kill_process};

/// Linux's limit on a line of terminal input.
const MAX_LINE: usize = 4096;

#[derive(Args, Debug)]
pub struct Confirmation {
    /// Do not ask for confirmation. Required without a terminal.
    #[arg(long, short)]
    yes: bool,
}

impl Confirmation {
    /// For a command that has a `--yes` of its own.
    pub fn given(yes: bool) -> Confirmation {
        Confirmation { yes }
    }

    /// Shows what will be lost, and fails unless the user agrees.
    pub fn ask(&self, warning: &str) -> anyhow::Result<()> {
        if self.yes {
            return Ok(());
        }
        complain(format_args!("{warning}"));
        ensure!(io::stdin().is_terminal(), "nothing was changed: add --yes to confirm");

        write!(io::stderr(), "Continue? [y/N] ")?;
        let mut answer = String::new();
        io::stdin().read_line(&mut answer)?;
        ensure!(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"), "nothing was changed");
        Ok(())
    }
}

/// Reads one line without echo. Ctrl-C restores the terminal before it ends the process.
pub fn secret(prompt: &str) -> io::Result<String> {
    let mut terminal = match io::stdin().is_terminal() {
        true => File::from(io::stdin().as_fd().try_clone_to_owned()?),
        false => File::open("/dev/tty")?,
    };
    let original = mode(&terminal)?;
    let (mut hidden, interrupt) = (original, original.c_cc[libc::VINTR]);
    // The interrupt key ends the line instead of sending its signal.
    hidden.c_lflag = (hidden.c_lflag | libc::ICANON) & !(libc::ECHO | libc::ISIG);
    hidden.c_cc[libc::VEOL] = interrupt;
    set_mode(&terminal, &hidden)?;
    let mut line = vec![0; MAX_LINE];
    let length = write!(io::stderr(), "{prompt}").and_then(|()| terminal.read(&mut line));
    set_mode(&terminal, &original)?;
    writeln!(io::stderr())?;
    line.truncate(length?);
    match line.pop() {
        Some(b'\n') => String::from_utf8(line).map_err(io::Error::other),
        Some(key) if key == interrupt => {
            kill_process(getpid(), Signal::INT)?;
            Err(io::ErrorKind::Interrupted.into())
        }
        _ => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

#[expect(unsafe_code, reason = "the standard library has no `tcgetattr`")]
fn mode(terminal: &File) -> io::Result<libc::termios> {
    // SAFETY: `termios` has only integers, so zeros are valid. The pointer is valid during the call.
    unsafe {
        let mut mode: libc::termios = std::mem::zeroed();
        checked(libc::tcgetattr(terminal.as_raw_fd(), &raw mut mode)).map(|()| mode)
    }
}

#[expect(unsafe_code, reason = "the standard library has no `tcsetattr`")]
fn set_mode(terminal: &File, mode: &libc::termios) -> io::Result<()> {
    // SAFETY: The call only reads `mode`.
    checked(unsafe { libc::tcsetattr(terminal.as_raw_fd(), libc::TCSAFLUSH, mode) })
}

fn checked(status: libc::c_int) -> io::Result<()> {
    if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
