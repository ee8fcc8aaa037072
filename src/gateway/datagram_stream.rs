//! Datagrams on their way to the tasks of another member. All sources of a port share one stream to its
//! gateway, which tells them apart by a number in front of each datagram. A slow stream loses datagrams, as a
//! slow network does.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use raptor_mesh::stream::frame::{read_frame, write_frame};
use raptor_model::gateway::{NOT_READY_BYTE, READY_BYTE};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, BufWriter, split};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;

use crate::listener::Connections;
use crate::route::Routes;
use crate::target::{Target, lock};
use crate::udp::{BUFFER_SIZE, Flows, Origin};

/// Datagrams that wait for a stream.
const STREAM_QUEUE: usize = 256;

/// Answers that wait for one source.
const SOURCE_QUEUE: usize = 64;

/// Length of a source's number.
const NUMBER_LENGTH: usize = 4;

/// Where the answers for each source go.
type Sources = Arc<Mutex<HashMap<u32, mpsc::Sender<Bytes>>>>;

/// The stream to another member, for one port. It ends with its last source.
#[derive(Debug)]
pub(crate) struct DatagramLink {
    queue: mpsc::Sender<Vec<u8>>,
    sources: Sources,
    next: AtomicU32,
}

/// One source's share of the stream.
pub(crate) struct MemberFlow {
    link: Arc<DatagramLink>,
    number: u32,
    answers: tokio::sync::Mutex<mpsc::Receiver<Bytes>>,
}

impl DatagramLink {
    /// The open stream to `target`, or a new one.
    fn to(target: &Arc<Target>) -> Arc<Self> {
        let mut known = lock(&target.datagrams);
        if let Some(link) = known.upgrade().filter(|link| !link.queue.is_closed()) {
            return link;
        }
        let (queue, queued) = mpsc::channel(STREAM_QUEUE);
        let sources = Sources::default();
        let link = Self { queue, sources: Arc::clone(&sources), next: AtomicU32::new(0) };
        let link = Arc::new(link);
        *known = Arc::downgrade(&link);
        let target = Arc::clone(target);
        tokio::spawn(async move {
            if let Err(error) = carry(&target, queued, &sources).await {
                tracing::debug!(%error, "datagrams do not reach a member");
            }
            // Their flows end, and the next datagram looks for another backend.
            lock(&sources).clear();
        });
        link
    }
}

/// Carries datagrams until the stream or its last source ends.
async fn carry(
    target: &Target,
    queued: mpsc::Receiver<Vec<u8>>,
    sources: &Sources,
) -> io::Result<()> {
    let (reader, writer) = split(target.connect(false).await?);
    let mut reader = DatagramReader(BufReader::new(reader));
    let reading = async {
        while let Some((number, datagram)) = reader.next().await? {
            let source = lock(sources).get(&number).cloned();
            // A full queue loses it.
            let _ = source.map(|source| source.try_send(datagram));
        }
        Ok(())
    };
    tokio::select! {
        ended = write_all(queued, writer) => ended,
        ended = reading => ended,
    }
}

impl MemberFlow {
    pub(crate) fn open(target: &Arc<Target>) -> Self {
        let link = DatagramLink::to(target);
        let number = link.next.fetch_add(1, Ordering::Relaxed);
        let (sender, answers) = mpsc::channel(SOURCE_QUEUE);
        lock(&link.sources).insert(number, sender);
        if link.queue.is_closed() {
            // The stream has just ended, and nobody else would remove this.
            lock(&link.sources).clear();
        }
        Self { link, number, answers: tokio::sync::Mutex::new(answers) }
    }

    pub(crate) fn send(&self, datagram: &[u8]) {
        // A full queue loses it, and a closed one ends this flow.
        let _ = self.link.queue.try_send(numbered(self.number, datagram));
    }

    /// None: the stream has ended.
    pub(crate) async fn answer(&self) -> Option<Bytes> {
        self.answers.lock().await.recv().await
    }
}

impl Drop for MemberFlow {
    fn drop(&mut self) {
        lock(&self.link.sources).remove(&self.number);
    }
}

/// The sources behind the gateway of another member.
struct FarClients(mpsc::Sender<Vec<u8>>);

impl Origin for FarClients {
    type Source = u32;

    fn answer(&self, source: u32, contents: &[u8]) {
        if let Err(TrySendError::Full(_)) = self.0.try_send(numbered(source, contents)) {
            tracing::trace!("an answer is lost, because its stream is slow");
        }
    }

    async fn gone(&self) {
        self.0.closed().await;
    }
}

/// Passes the datagrams of another member's gateway on to the tasks of this one. Ends the stream when none is
/// ready, so that the other gateway looks elsewhere.
pub(crate) async fn serve(
    mut stream: TcpStream,
    routes: Arc<Routes>,
    connections: Arc<Connections>,
) -> io::Result<()> {
    let is_ready = || routes.only().is_some_and(|route| route.upstream.has_ready());
    if !is_ready() {
        return stream.write_all(&[NOT_READY_BYTE]).await;
    }
    stream.write_all(&[READY_BYTE]).await?;
    let (reader, writer) = stream.into_split();
    let (queue, queued) = mpsc::channel(STREAM_QUEUE);
    let flows = Flows::new(FarClients(queue), Arc::clone(&routes), connections);
    let mut reader = DatagramReader(BufReader::new(reader));
    let reading = async {
        while let Some((source, datagram)) = reader.next().await? {
            if !flows.pass_on(source, &datagram, datagram.len()).await && !is_ready() {
                break;
            }
        }
        Ok(())
    };
    tokio::select! {
        ended = write_all(queued, writer) => ended,
        ended = reading => ended,
    }
}

fn numbered(number: u32, datagram: &[u8]) -> Vec<u8> {
    [&number.to_be_bytes(), datagram].concat()
}

async fn write_all(
    mut queued: mpsc::Receiver<Vec<u8>>,
    writer: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut writer = BufWriter::new(writer);
    while let Some(datagram) = queued.recv().await {
        write_frame(&mut writer, &datagram).await.map_err(io::Error::other)?;
        if queued.is_empty() {
            writer.flush().await?;
        }
    }
    Ok(())
}

/// Reads datagrams and the numbers of their sources.
struct DatagramReader<R>(BufReader<R>);

impl<R: AsyncRead + Unpin> DatagramReader<R> {
    /// None: the stream has ended.
    async fn next(&mut self) -> io::Result<Option<(u32, Bytes)>> {
        let limit = NUMBER_LENGTH + BUFFER_SIZE;
        let frame = read_frame(&mut self.0, limit).await.map_err(io::Error::other)?;
        Ok(frame.and_then(|frame| {
            let number = u32::from_be_bytes(*frame.first_chunk()?);
            Some((number, frame.slice(NUMBER_LENGTH..)))
        }))
    }
}

/// A target's stream for datagrams.
pub(crate) type KnownLink = Mutex<Weak<DatagramLink>>;
