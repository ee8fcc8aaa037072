//! The intervals, timeouts and limits of the mesh.

use std::time::Duration;

use raptor_model::LinkMode;

use crate::data_plane::Suites;
use crate::path_mtu::MTU_MAX;

/// The settings of a [`Mesh`](crate::core::Mesh). The defaults suit both a data centre and the
/// internet; tests use shorter times.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MeshSettings {
    /// The number of hash rings. Each ring gives a member two neighbours.
    pub rings: u8,
    /// How long a link may be idle before the neighbour is pinged.
    pub ping_interval: Duration,
    /// The shortest delay before a ping without a pong is repeated.
    pub ping_retry: Duration,
    /// How often a link is pinged while packets are sent over it, to prove that they still arrive.
    pub proof_interval: Duration,
    /// How long a link may go without receiving a packet before it is closed.
    pub link_timeout: Duration,
    /// How long to wait for a handshake response from one endpoint before the next endpoint is
    /// dialled too.
    pub candidate_interval: Duration,
    /// How long to wait for a handshake response after the last endpoint, before the dial attempt
    /// fails.
    pub response_timeout: Duration,
    /// The delay after the first failed dial attempt. The delay doubles with each further failure.
    pub backoff_min: Duration,
    /// The longest delay between two dial attempts.
    pub backoff_max: Duration,
    /// How long changes of the link state are collected before they are sent.
    pub flood_delay: Duration,
    /// How long changes of the link state are collected after a link has gone down or become much
    /// worse, in place of [`Self::flood_delay`].
    pub urgent_flood_delay: Duration,
    /// How long changes of the link state are collected after a new link to a member that was
    /// already reachable, in place of [`Self::flood_delay`]. The longer delay lets the
    /// advertisement include further changes and the link's first measurement.
    pub new_link_flood_delay: Duration,
    /// Longest pause between two route computations. While link state keeps changing, the pause
    /// doubles from [`MeshSettings::flood_delay`] up to this.
    pub route_pause_max: Duration,
    /// How long to wait for an acknowledgement before an advertisement is sent again.
    pub flood_retry: Duration,
    /// How often this machine advertises its links even if nothing has changed.
    pub advertise_interval: Duration,
    /// A link that neither side needs is closed after this time, or up to a third later.
    pub linger: Duration,
    /// The delay before an end-to-end handshake without a response is repeated. The delay doubles
    /// with each repetition.
    pub session_retry: Duration,
    /// The age at which a session's keys are replaced.
    pub rekey_after: Duration,
    /// The age at which a session's keys may no longer be used.
    pub reject_after: Duration,
    /// Longest time a packet is queued while a link is being established.
    pub queue_timeout: Duration,
    /// How often another unreachable member is dialled, as long as some living members are
    /// unreachable.
    pub explore_interval: Duration,
    /// How long a member keeps the session of an incoming join request at most.
    pub join_timeout: Duration,
    /// The upper limit for the length of IP packets to neighbours, in bytes and including headers.
    pub mtu: usize,
    /// The ciphers that this machine offers for data packets.
    pub suites: Suites,
    /// This machine's link mode, which decides whom it dials and from whom it accepts links.
    pub link_mode: LinkMode,
}

impl Default for MeshSettings {
    fn default() -> Self {
        Self {
            rings: 3,
            ping_interval: Duration::from_millis(800),
            ping_retry: Duration::from_millis(50),
            proof_interval: Duration::from_millis(500),
            link_timeout: Duration::from_secs(4),
            candidate_interval: Duration::from_millis(250),
            response_timeout: Duration::from_millis(500),
            backoff_min: Duration::from_millis(250),
            backoff_max: Duration::from_secs(30),
            flood_delay: Duration::from_millis(50),
            urgent_flood_delay: Duration::from_millis(10),
            new_link_flood_delay: Duration::from_millis(500),
            route_pause_max: Duration::from_millis(400),
            flood_retry: Duration::from_millis(500),
            advertise_interval: Duration::from_secs(900),
            linger: Duration::from_secs(30),
            session_retry: Duration::from_millis(300),
            rekey_after: Duration::from_secs(120),
            reject_after: Duration::from_secs(180),
            queue_timeout: Duration::from_millis(500),
            explore_interval: Duration::from_secs(1),
            join_timeout: Duration::from_secs(60),
            mtu: MTU_MAX,
            suites: Suites::detect(),
            link_mode: LinkMode::Full,
        }
    }
}

impl MeshSettings {
    /// Returns the settings of an overloaded member, which waits longer for responses and sends
    /// larger batches.
    ///
    /// The lifetimes of keys stay the same, because both ends must agree on them. So does the ping
    /// interval, or a link would look silent when the factor drops.
    pub(crate) fn slowed_by(&self, factor: u32) -> Self {
        Self {
            ping_retry: self.ping_retry * factor,
            proof_interval: self.proof_interval * factor,
            link_timeout: self.link_timeout * factor,
            response_timeout: self.response_timeout * factor,
            flood_delay: self.flood_delay * factor,
            urgent_flood_delay: self.urgent_flood_delay * factor,
            new_link_flood_delay: self.new_link_flood_delay * factor,
            route_pause_max: self.route_pause_max * factor,
            flood_retry: self.flood_retry * factor,
            session_retry: self.session_retry * factor,
            queue_timeout: self.queue_timeout * factor,
            explore_interval: self.explore_interval * factor,
            ..self.clone()
        }
    }
}
