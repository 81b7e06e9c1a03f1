//! Passes file descriptors to another process over a Unix socket (`SCM_RIGHTS`, see unix(7)).
//!
//! Interrupted system calls are repeated. Linux interrupts a call on a socket with a timeout even
//! without a signal handler, if the process is stopped and continued (see signal(7)).

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

/// The maximum number of file descriptors that Linux passes in one message (`SCM_MAX_FD`).
pub const MAX_FDS: usize = 253;
const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(MAX_FDS));

/// A message received from a Unix socket, with the file descriptors that were passed along.
#[derive(Debug)]
pub struct Message<'a> {
    /// The message's bytes. They are empty if the sender has closed the connection.
    pub payload: &'a [u8],
    /// The file descriptors in the sender's order, with close-on-exec set.
    pub fds: Vec<OwnedFd>,
}

/// Sends a payload and file descriptors as one message, and retries if a signal interrupts the call.
/// The payload must not be empty, and must fit into the socket's send buffer.
///
/// # Errors
/// If the receiver has closed the connection, or there are more than [`MAX_FDS`] descriptors.
pub fn send(socket: impl AsFd, payload: &[u8], fds: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !control.push(SendAncillaryMessage::ScmRights(fds)) {
        return Err(io::ErrorKind::InvalidInput.into());
    }

    let slices = [IoSlice::new(payload)];
    retry_on_intr(|| sendmsg(&socket, &slices, &mut control, SendFlags::NOSIGNAL))?;
    Ok(())
}

/// Receives one message, and retries if a signal interrupts the call. Bytes that do not fit into
/// `buffer` remain in the stream.
///
/// # Errors
/// If the connection fails, or the read times out or would block.
pub fn receive(socket: impl AsFd, buffer: &mut [u8]) -> io::Result<Message<'_>> {
    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut slices = [IoSliceMut::new(buffer)];
    let received =
        retry_on_intr(|| recvmsg(&socket, &mut slices, &mut control, RecvFlags::CMSG_CLOEXEC))?;

    let mut fds = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(passed_fds) = message {
            fds.extend(passed_fds);
        }
    }

    Ok(Message {
        payload: &buffer[..received.bytes],
        fds,
    })
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::{self, Write as _};
    use std::os::fd::AsFd as _;
    use std::os::unix::net::UnixStream;
    use std::process::Command;
    use std::thread;
    use std::time::Duration;

    use super::{receive, send};

    #[test]
    fn a_descriptor_arrives_with_its_payload() {
        let (sender, receiver) = UnixStream::pair().unwrap();
        let (pipe_reader, mut pipe_writer) = io::pipe().unwrap();
        pipe_writer.write_all(b"content").unwrap();
        drop(pipe_writer);

        send(&sender, b"payload", &[pipe_reader.as_fd()]).unwrap();
        let mut buffer = [0; 16];
        let mut message = receive(&receiver, &mut buffer).unwrap();

        assert_eq!(message.payload, b"payload");
        assert_eq!(message.fds.len(), 1);
        let passed_pipe = File::from(message.fds.remove(0));
        assert_eq!(io::read_to_string(passed_pipe).unwrap(), "content");
    }

    #[test]
    fn a_receiver_keeps_waiting_after_its_process_was_stopped() {
        const STOP_AND_CONTINUE: &str = "kill -STOP $PPID
            until grep -q '^State:.T' /proc/$PPID/status; do :; done
            kill -CONT $PPID";

        let (sender, receiver) = UnixStream::pair().unwrap();
        receiver
            .set_read_timeout(Some(Duration::from_mins(1)))
            .unwrap();
        let receiving = thread::spawn(move || {
            let mut buffer = [0; 16];
            receive(&receiver, &mut buffer).map(|message| message.payload.to_vec())
        });

        // The first stops may come before the thread has begun to wait.
        for _ in 0..10 {
            let status = Command::new("sh").args(["-c", STOP_AND_CONTINUE]).status();
            assert!(status.unwrap().success());
        }

        send(&sender, b"payload", &[]).unwrap();
        assert_eq!(receiving.join().unwrap().unwrap(), b"payload");
    }
}
