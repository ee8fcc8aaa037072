//! Passes datagrams to the kernel: several in one piece if possible, and from the local address that the
//! neighbour knows.

use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use quinn_udp::{Transmit, UdpSocketState};

use crate::endpoint::Endpoint;

/// After the kernel has refused a local address, it is tried again after this time.
const RETRY_ADDRESS: Duration = Duration::from_secs(1);
/// The same for segmentation offload. One refusal does not mean that no path supports it: the interface's MTU
/// may have been reduced at that moment.
const RETRY_OFFLOAD: Duration = Duration::from_secs(10);

/// The sending side of one socket handle.
#[derive(Debug)]
pub(super) struct DatagramSender {
    pub(super) state: UdpSocketState,
    /// The last refused local address, and when that was.
    gone: Option<(IpAddr, Instant)>,
    /// Since when the kernel has refused segmentation offload that worked before.
    single_since: Option<Instant>,
    segments_best: usize,
}

impl DatagramSender {
    /// Prepares `io`. `quinn-udp` forbids IP fragments for its datagrams, as RFC 8899 requires.
    pub(super) fn new<S: AsFd>(io: &S) -> io::Result<Self> {
        let state = UdpSocketState::new(io.into())?;
        let segments_best = state.max_gso_segments();
        Ok(Self { state, gone: None, single_since: None, segments_best })
    }

    /// Most datagrams in one call.
    pub(super) fn segments_max(&self) -> usize {
        self.state.max_gso_segments().max(1)
    }

    /// Sends datagrams of `segment` bytes in one call; the last can be shorter. The remote address must be in
    /// the format of the socket's family.
    pub(super) fn send<S: AsFd>(
        &mut self,
        io: &S,
        destination: &Endpoint,
        contents: &[u8],
        segment: usize,
    ) -> io::Result<()> {
        self.renew(io);
        let is_segmented = contents.len() > segment;
        let is_gone = |ip: &IpAddr| {
            self.gone.is_some_and(|(gone, since)| gone == *ip && since.elapsed() < RETRY_ADDRESS)
        };
        let local = destination.local.filter(|ip| !is_gone(ip));
        let transmit = |src_ip| Transmit {
            destination: destination.remote,
            ecn: None,
            contents,
            segment_size: is_segmented.then_some(segment),
            src_ip,
        };
        match (self.state.try_send(io.into(), &transmit(local)), local) {
            // The machine may have another address now. If the datagram is too long, another address does not
            // help.
            (Err(error), Some(ip)) if !is_segmented && !is_about_size(&error) => {
                self.gone = Some((ip, Instant::now()));
                self.state.try_send(io.into(), &transmit(None))
            }
            (sent, _) => sent,
        }
    }

    /// Tries segmentation offload again some time after the kernel has refused it.
    fn renew<S: AsFd>(&mut self, io: &S) {
        if self.state.max_gso_segments() >= self.segments_best {
            return;
        }
        let since = *self.single_since.get_or_insert_with(Instant::now);
        if since.elapsed() >= RETRY_OFFLOAD
            && let Ok(state) = UdpSocketState::new(io.into())
        {
            (self.state, self.single_since) = (state, None);
        }
    }
}

fn is_about_size(error: &io::Error) -> bool {
    error.kind() == ErrorKind::WouldBlock
        || error.raw_os_error() == Some(rustix::io::Errno::MSGSIZE.raw_os_error())
}
