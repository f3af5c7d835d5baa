//! Socket options without a wrapper in any crate.
#![expect(unsafe_code, reason = "getsockopt and setsockopt have no safe wrapper for these options")]

use std::io;
use std::os::fd::{AsFd, AsRawFd};

use slimfaas_ebpf::contract::{CallerReply, SOCKOPT_CALLER, SOCKOPT_LEVEL};

const REPLY_LEN: usize = size_of::<CallerReply>();

/// The caller of an accepted connection as the kernel identified it; `None` without a node agent's programs.
pub fn kernel_caller(socket: &impl AsFd) -> io::Result<Option<CallerReply>> {
    let mut reply = [0_u8; REPLY_LEN];
    let mut len = libc::socklen_t::try_from(REPLY_LEN).expect("a reply has some bytes");
    // SAFETY: the socket is open, and the kernel writes at most `len` bytes to where there are as many.
    let result = unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            SOCKOPT_LEVEL,
            SOCKOPT_CALLER,
            reply.as_mut_ptr().cast(),
            &raw mut len,
        )
    };
    if result == 0 {
        // Another length means an incompatible agent.
        return Ok((len as usize == REPLY_LEN).then(|| CallerReply::from_bytes(&reply)));
    }
    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        // The errors of TCP sockets for an unknown level.
        Some(libc::ENOPROTOOPT | libc::EOPNOTSUPP | libc::EINVAL) => Ok(None),
        _ => Err(error),
    }
}

/// Makes the kernel keep the SYN of accepted connections, in which the agent's programs find the caller. Needs some
/// hundred bytes per connection and no privilege.
pub fn keep_syns(socket: &impl AsFd) -> io::Result<()> {
    const TCP_SAVE_SYN: libc::c_int = 27;
    let on: libc::c_int = 1;
    let len = libc::socklen_t::try_from(size_of_val(&on)).expect("a number has some bytes");
    // SAFETY: the socket is open, and the kernel reads the bytes of one number.
    let result = unsafe {
        libc::setsockopt(
            socket.as_fd().as_raw_fd(),
            libc::IPPROTO_TCP,
            TCP_SAVE_SYN,
            std::ptr::from_ref(&on).cast(),
            len,
        )
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Bytes that the peer has acknowledged on this connection.
pub fn acknowledged(socket: &impl AsFd) -> io::Result<u64> {
    /// The offset of `tcpi_bytes_acked` in the kernel's `struct tcp_info` (since Linux 4.1); libc's struct is shorter.
    const BYTES_ACKED: usize = 120;
    let mut info = [0_u8; BYTES_ACKED + size_of::<u64>()];
    let mut len = libc::socklen_t::try_from(info.len()).expect("a small length");
    // SAFETY: the socket is open, and the kernel writes at most `len` bytes to where there are as many.
    let result = unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            info.as_mut_ptr().cast(),
            &raw mut len,
        )
    };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(u64::from_ne_bytes(*info.last_chunk().expect("it is longer")))
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener, TcpStream};

    use super::*;

    #[test]
    fn without_an_agent_there_is_no_answer() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a loopback port");
        keep_syns(&listener).expect("any process may");
        let client = TcpStream::connect(listener.local_addr().expect("an address")).expect("a connection");
        let (accepted, _) = listener.accept().expect("the connection");
        for stream in [&client, &accepted] {
            // With a running agent, the caller is a process of the node or unknown.
            if let Some(reply) = kernel_caller(stream).expect("an answer") {
                assert_eq!(reply.namespace.0, 0);
            }
        }
    }

    #[test]
    fn what_the_peer_has_received_is_acknowledged() {
        use std::io::{Read as _, Write as _};
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a loopback port");
        let mut client = TcpStream::connect(listener.local_addr().expect("an address")).expect("a connection");
        let (mut accepted, _) = listener.accept().expect("the connection");
        let before = acknowledged(&accepted).expect("a count");
        accepted.write_all(&[7; 1000]).expect("room for it");
        client.read_exact(&mut [0; 1000]).expect("all of it");
        // An acknowledgement may be delayed, but not beyond the next packet the other way.
        client.write_all(b"x").expect("room for it");
        accepted.read_exact(&mut [0]).expect("it");
        assert_eq!(acknowledged(&accepted).expect("a count") - before, 1000);
    }
}
