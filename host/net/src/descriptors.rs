//! Passes file descriptors to another process over a Unix socket.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

/// Number of descriptors for which a message has room.
const MAX_DESCRIPTORS: usize = 3;

/// Sends `bytes`, which must not be empty, with up to three descriptors.
///
/// # Errors
/// If the descriptors do not fit into a message, or the socket does not take it.
pub fn send(socket: impl AsFd, bytes: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    if !ancillary.push(SendAncillaryMessage::ScmRights(descriptors)) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    sendmsg(
        socket,
        &[IoSlice::new(bytes)],
        &mut ancillary,
        SendFlags::NOSIGNAL,
    )?;
    Ok(())
}

/// Receives bytes into `buffer`. Returns their number, which is 0 if the peer has closed the socket, and the descriptors
/// that came with them. These are closed on exec.
///
/// # Errors
/// If the socket cannot be read.
pub fn receive(socket: impl AsFd, buffer: &mut [u8]) -> io::Result<(usize, Vec<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let received = recvmsg(
        socket,
        &mut [IoSliceMut::new(buffer)],
        &mut ancillary,
        RecvFlags::CMSG_CLOEXEC,
    )?;

    let descriptors = ancillary.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(descriptors) => Some(Vec::from_iter(descriptors)),
        _ => None,
    });
    Ok((received.bytes, descriptors.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn bytes_arrive_with_all_their_descriptors() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        for count in 0..=MAX_DESCRIPTORS {
            send(&ours, b"ab", &vec![ours.as_fd(); count]).unwrap();
            let (length, descriptors) = receive(&theirs, &mut [0; 4]).unwrap();
            assert_eq!((length, descriptors.len()), (2, count));
        }
        assert!(send(&ours, b"ab", &[ours.as_fd(); 64]).is_err());
    }
}
