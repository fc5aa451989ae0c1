//! One connection. Bytes arrive in order or not at all, and a side whose bytes stay unacknowledged times out.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};
use tonic::transport::server::{Connected, TcpConnectInfo};

use super::Net;
use crate::lock;

/// What the socket buffers of both sides hold together.
const BUFFER_BYTES: usize = 1 << 20;

enum Segment {
    Data(Bytes),
    Fin,
    Reset,
}

/// One end, and what it has sent.
#[derive(Default)]
struct Socket {
    /// On their way, with their time of arrival.
    sent: VecDeque<(Instant, Segment)>,
    /// The link does not pass the first of these.
    held: VecDeque<Segment>,
    held_since: Option<Instant>,
    unread_bytes: usize,
    busy_until: Option<Instant>,
    has_sent_fin: bool,
    /// It takes no more bytes: it was dropped, killed or reset, or has timed out.
    is_gone: bool,
    error: Option<ErrorKind>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Socket {
    fn fail(&mut self, error: ErrorKind) {
        self.error.get_or_insert(error);
        self.is_gone = true;
        self.held.clear();
        self.held_since = None;
        self.reader
            .take()
            .into_iter()
            .chain(self.writer.take())
            .for_each(Waker::wake);
    }
}

pub(super) struct Pipe {
    net: Arc<Net>,
    /// The client, then the server, as in all of these arrays.
    machines: [usize; 2],
    timeouts: [Duration; 2],
    sockets: Mutex<[Socket; 2]>,
}

impl Pipe {
    pub(super) fn new(net: Arc<Net>, machines: [usize; 2], timeouts: [Duration; 2]) -> Arc<Pipe> {
        Arc::new(Pipe {
            net,
            machines,
            timeouts,
            sockets: Mutex::default(),
        })
    }

    pub(super) fn ends(self: Arc<Pipe>) -> [End; 2] {
        [0, 1].map(|side| End {
            pipe: self.clone(),
            side,
            arrival: Box::pin(sleep(Duration::ZERO)),
        })
    }

    /// Sends what the link passes now.
    fn transmit(&self, sockets: &mut [Socket; 2], side: usize) {
        let now = Instant::now();
        while let Some(segment) = sockets[side].held.pop_front() {
            let size_bytes = match &segment {
                Segment::Data(bytes) => bytes.len(),
                Segment::Fin | Segment::Reset => 0,
            };
            let Some(path) = self.net.path(self.machines, size_bytes) else {
                sockets[side].held.push_front(segment);
                sockets[side].held_since.get_or_insert(now);
                return;
            };
            sockets[side].held_since = None;
            let (from, arrival, segment) = if sockets[1 - side].is_gone {
                (1 - side, now + 2 * path.latency, Segment::Reset)
            } else {
                // In whole packets: the size of a signature varies between runs.
                let packets = size_bytes.div_ceil(super::PACKET_BYTES);
                let sending = Duration::from_micros(
                    (packets * super::PACKET_BYTES) as u64 * 1_000_000 / path.bytes_per_second,
                );
                let sent = sockets[side].busy_until.map_or(now, |busy| busy.max(now)) + sending;
                sockets[side].busy_until = Some(sent);
                // Timers round up to a millisecond, which must not be added to every hop.
                (
                    side,
                    sent + path.latency - Duration::from_micros(500),
                    segment,
                )
            };
            sockets[from].sent.push_back((arrival, segment));
            sockets[1 - from]
                .reader
                .take()
                .into_iter()
                .for_each(Waker::wake);
        }
    }

    fn close(&self, sockets: &mut [Socket; 2], side: usize) {
        if !sockets[side].has_sent_fin && sockets[side].error.is_none() {
            sockets[side].has_sent_fin = true;
            sockets[side].held.push_back(Segment::Fin);
            self.transmit(sockets, side);
        }
    }

    pub(super) fn is_open_at(&self, machine: usize) -> bool {
        self.machines.contains(&machine) && lock(&self.sockets).iter().all(|end| !end.is_gone)
    }

    pub(super) fn retransmit(&self) {
        let mut sockets = lock(&self.sockets);
        for side in [0, 1] {
            match sockets[side].held_since {
                Some(since) if since.elapsed() >= self.timeouts[side] => {
                    sockets[side].fail(ErrorKind::TimedOut)
                }
                Some(_) => self.transmit(&mut sockets, side),
                None => {}
            }
        }
    }

    pub(super) fn kill(&self, machine: usize, is_powered: bool) {
        let mut sockets = lock(&self.sockets);
        for side in [0, 1]
            .into_iter()
            .filter(|side| self.machines[*side] == machine)
        {
            if is_powered {
                self.close(&mut sockets, side);
            }
            sockets[side].fail(ErrorKind::ConnectionAborted);
        }
    }
}

/// A socket.
pub(crate) struct End {
    pipe: Arc<Pipe>,
    side: usize,
    arrival: Pin<Box<Sleep>>,
}

impl AsyncRead for End {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let End {
            pipe,
            side,
            arrival,
        } = self.get_mut();
        let mut sockets = lock(&pipe.sockets);
        if let Some(error) = sockets[*side].error {
            return Poll::Ready(Err(error.into()));
        }
        sockets[*side].reader = Some(context.waker().clone());
        let peer = &mut sockets[1 - *side];
        let Some((due, segment)) = peer.sent.front_mut() else {
            return Poll::Pending;
        };
        if *due > Instant::now() {
            if arrival.deadline() != *due {
                arrival.as_mut().reset(*due);
            }
            ready!(arrival.as_mut().poll(context));
        }
        match segment {
            Segment::Data(bytes) => {
                let taken = bytes.len().min(buffer.remaining());
                buffer.put_slice(&bytes[..taken]);
                bytes.advance(taken);
                if bytes.is_empty() {
                    peer.sent.pop_front();
                }
                peer.unread_bytes -= taken;
                peer.writer.take().into_iter().for_each(Waker::wake);
            }
            Segment::Fin => {}
            Segment::Reset => {
                sockets[*side].fail(ErrorKind::ConnectionReset);
                return Poll::Ready(Err(ErrorKind::ConnectionReset.into()));
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for End {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut sockets = lock(&self.pipe.sockets);
        let is_peer_gone = sockets[1 - self.side].is_gone;
        let own = &mut sockets[self.side];
        if let Some(error) = own.error {
            return Poll::Ready(Err(error.into()));
        } else if own.unread_bytes >= BUFFER_BYTES && !is_peer_gone {
            own.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        let mut bytes = Vec::new();
        slices
            .iter()
            .for_each(|slice| bytes.extend_from_slice(slice));
        let size_bytes = bytes.len();
        if size_bytes > 0 {
            own.unread_bytes += size_bytes;
            self.pipe.net.count(self.pipe.machines, size_bytes as u64);
            own.held.push_back(Segment::Data(bytes.into()));
            self.pipe.transmit(&mut sockets, self.side);
        }
        Poll::Ready(Ok(size_bytes))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.pipe.close(&mut lock(&self.pipe.sockets), self.side);
        Poll::Ready(Ok(()))
    }
}

impl Drop for End {
    fn drop(&mut self) {
        let mut sockets = lock(&self.pipe.sockets);
        self.pipe.close(&mut sockets, self.side);
        sockets[self.side].is_gone = true;
        sockets[1 - self.side]
            .writer
            .take()
            .into_iter()
            .for_each(Waker::wake);
    }
}

impl Connected for End {
    type ConnectInfo = TcpConnectInfo;

    fn connect_info(&self) -> TcpConnectInfo {
        let address = |side: usize| {
            format!("{}:0", super::ip(self.pipe.machines[side]))
                .parse()
                .ok()
        };
        TcpConnectInfo {
            local_addr: address(self.side),
            remote_addr: address(1 - self.side),
        }
    }
}
