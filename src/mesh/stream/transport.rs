//! The QUIC settings for the mesh.

use std::sync::Arc;
use std::time::Duration;

use quinn::{
    ConnectionId, ConnectionIdGenerator, EndpointConfig, IdleTimeout, TransportConfig, VarInt,
    VarIntBoundsExceeded,
};
use raptor_model::SecretKey;
use ring::hmac;

use crate::stream::keep_alive::PULSE_BUFFER_BYTES;

/// Size of every full packet. If the path allows less, the mesh sends it in fragments.
pub(super) const PACKET_BYTES: u16 = 1_300;

/// Most open streams from one peer. A busy service has one for each request that waits for its answer.
const STREAMS_MAX: u32 = 1024;

/// Unread bytes of one stream: 100 ms at 80 Mbit/s.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;

/// Unread bytes of one connection: those of many streams, so that a slow reader only delays its own stream.
const CONNECTION_WINDOW_BYTES: u32 = 256 * STREAM_WINDOW_BYTES;

/// Unacknowledged bytes of one connection: 100 ms at 640 Mbit/s.
const SEND_WINDOW_BYTES: u64 = 8 << 20;

/// Used until the first measurement. With QUIC's default of 333 ms the first lost packet would cost a second.
const RTT_ASSUMED: Duration = Duration::from_millis(100);

/// Shortest time between two answers to packets for unknown connections. Such packets come from members only,
/// so attackers cannot use the answers for amplification.
const RESET_INTERVAL: Duration = Duration::from_millis(1);

/// The side of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    /// Connects, and opens the streams.
    Dialler,
    /// Accepts, and answers the streams.
    Listener,
}

/// The transport settings of one side. An idle connection sends nothing and ends after `idle`.
///
/// # Errors
/// If `idle` is longer than 2^62 ms.
pub(super) fn transport(
    side: Side,
    idle: Duration,
) -> Result<Arc<TransportConfig>, VarIntBoundsExceeded> {
    let mut transport = TransportConfig::default();
    let streams = if side == Side::Listener { STREAMS_MAX } else { 0 };
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(streams))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .max_idle_timeout(Some(IdleTimeout::try_from(idle)?))
        .keep_alive_interval(None)
        .initial_rtt(RTT_ASSUMED)
        .initial_mtu(PACKET_BYTES)
        .min_mtu(PACKET_BYTES)
        .mtu_discovery_config(None)
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW_BYTES))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW_BYTES))
        .send_window(SEND_WINDOW_BYTES)
        .datagram_receive_buffer_size(Some(PULSE_BUFFER_BYTES))
        .allow_spin(false);
    Ok(Arc::new(transport))
}

/// The endpoint settings of the machine with `key`.
///
/// The key for stateless resets (RFC 9000, section 10.3) is derived from the machine's key. So a restarted
/// agent can tell its peers at once that their connections are gone.
pub(super) fn endpoint_config(key: &SecretKey) -> EndpointConfig {
    let seed = key.to_seed();
    let derived = hmac::sign(
        &hmac::Key::new(hmac::HMAC_SHA256, seed.as_slice()),
        b"raptor/1 stateless reset",
    );
    let reset_key = hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref());
    let mut config = EndpointConfig::new(Arc::new(reset_key));
    config.min_reset_interval(RESET_INTERVAL).cid_generator(|| Box::new(RandomConnectionIds));
    config
}

/// Random connection ids. QUIC's default marks its ids with a random key from each start and ignores all
/// others. It would ignore packets for connections from before a restart.
#[derive(Debug)]
struct RandomConnectionIds;

impl ConnectionIdGenerator for RandomConnectionIds {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&rand::random::<[u8; CONNECTION_ID_BYTES]>())
    }

    fn cid_len(&self) -> usize {
        CONNECTION_ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// The same as QUIC's default.
const CONNECTION_ID_BYTES: usize = 8;
