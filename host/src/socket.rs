//! Creates sockets in another network namespace.
//!
//! A socket stays in the namespace where it was created. A process with several threads cannot join a user
//! namespace, so a child creates the socket and passes it back.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixDatagram;

use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType,
};
use tokio::net::TcpSocket;
use tokio::process::Command;

use crate::error::{Context, Error, Result};
use crate::namespace::Namespace;
use crate::process;

/// The network namespace for a socket.
#[derive(Clone, Copy)]
pub(crate) enum Network {
    /// The host's own.
    Host,
    /// A new one, which exists for as long as the socket does.
    New,
}

/// Creates an IPv4 TCP socket in `network`, and runs `setup` there.
pub(crate) async fn create(namespace: &Namespace, network: Network, setup: Command) -> Result<TcpSocket> {
    let socket = open(namespace, network, (AddressFamily::INET, SocketType::STREAM), setup).await?;
    Ok(TcpSocket::from_std_stream(socket.into()))
}

/// Creates a socket of any kind.
#[expect(unsafe_code, reason = "setns must be called between fork and exec")]
pub(crate) async fn open(
    namespace: &Namespace,
    network: Network,
    kind: (AddressFamily, SocketType),
    mut setup: Command,
) -> Result<OwnedFd> {
    let (user, net) = (namespace.open("user")?, namespace.open("net")?);
    if !namespace.member.is_alive() {
        return Err(Error::NotRunning);
    }
    let is_private = namespace.system_switch.is_none();
    let (receiver, sender) = UnixDatagram::pair().context("create a socket pair")?;
    let checked = |status| if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) };
    // SAFETY: the closure only makes system calls on descriptors that it owns. It neither allocates nor locks.
    unsafe {
        setup.pre_exec(move || {
            if is_private {
                checked(libc::setns(user.as_raw_fd(), libc::CLONE_NEWUSER))?;
            }
            checked(match network {
                Network::Host if is_private => libc::setns(net.as_raw_fd(), libc::CLONE_NEWNET),
                Network::Host => 0,
                Network::New => libc::unshare(libc::CLONE_NEWNET),
            })?;
            send_new_socket(&sender, kind)
        });
    }
    process::run("socket setup", &mut setup).await?;
    receive(&receiver).context("receive a socket from the namespace")
}

fn send_new_socket(channel: &UnixDatagram, (family, kind): (AddressFamily, SocketType)) -> io::Result<()> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(family, kind, flags, None)?;
    let descriptors = [socket.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    rustix::net::sendmsg(channel, &[IoSlice::new(&[0])], &mut control, SendFlags::empty())?;
    Ok(())
}

fn receive(channel: &UnixDatagram) -> io::Result<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let flags = RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT;
    rustix::net::recvmsg(channel, &mut [IoSliceMut::new(&mut [0])], &mut control, flags)?;
    let descriptor = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    descriptor.ok_or_else(|| io::Error::other("the message had no descriptor"))
}
