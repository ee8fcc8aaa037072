//! All times and counts of the mesh.

use std::time::Duration;

use raptor_model::LinkMode;

use crate::data_plane::Suites;
use crate::path_mtu::MTU_MAX;

/// The settings of a [`Mesh`](crate::core::Mesh). The defaults suit both a data centre and the
/// internet; tests use shorter times.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MeshSettings {
    /// Number of rings. Each gives a member two neighbours.
    pub rings: u8,
    /// A neighbour gets a ping after this much silence.
    pub ping_interval: Duration,
    /// The shortest time until an unanswered ping is repeated.
    pub ping_retry: Duration,
    /// While packets are sent, the last proof that they arrive may be at most this old.
    pub proof_interval: Duration,
    /// A link is closed after this much silence.
    pub link_timeout: Duration,
    /// Time to wait for an endpoint to answer before the next one is tried too.
    pub candidate_interval: Duration,
    /// Time to wait after the last endpoint before the attempt has failed.
    pub answer_timeout: Duration,
    /// Pause after the first failed attempt. It doubles with each further one.
    pub backoff_min: Duration,
    pub backoff_max: Duration,
    /// How long changes of the link state are collected before they are sent.
    pub flood_delay: Duration,
    /// The same when a link is gone or much worse.
    pub alarm_delay: Duration,
    /// The same for a new link to a member that was already reachable: more changes will follow, and the
    /// first measurement.
    pub detour_delay: Duration,
    /// Longest pause between two route computations. While link state keeps changing, the pause doubles from
    /// [`MeshSettings::flood_delay`] up to this.
    pub route_pause_max: Duration,
    /// Unconfirmed link state is sent again after this time.
    pub flood_retry: Duration,
    /// Own link state is signed again after this time even if nothing has changed.
    pub advertise_interval: Duration,
    /// A link that neither side needs is closed after this time, or up to a third later.
    pub linger: Duration,
    /// An unanswered end-to-end handshake is repeated after this time. The time doubles with each repetition.
    pub session_retry: Duration,
    /// A session key is replaced after this time.
    pub rekey_after: Duration,
    /// A session key is refused after this time.
    pub reject_after: Duration,
    /// Longest time a packet is queued while a link is being established.
    pub queue_timeout: Duration,
    /// While living members are unreachable, another one of them is dialled at this interval.
    pub explore_interval: Duration,
    pub join_timeout: Duration,
    /// The longest IP packets sent to neighbours, including headers.
    pub mtu: usize,
    pub suites: Suites,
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
            answer_timeout: Duration::from_millis(500),
            backoff_min: Duration::from_millis(250),
            backoff_max: Duration::from_secs(30),
            flood_delay: Duration::from_millis(50),
            alarm_delay: Duration::from_millis(10),
            detour_delay: Duration::from_millis(500),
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
    /// Returns the settings of an overloaded member, which waits longer for responses and sends larger batches.
    ///
    /// The lifetimes of keys stay the same, because both ends must agree on them. So does the ping interval, or a link
    /// would look silent when the factor drops.
    pub(crate) fn slowed_by(&self, factor: u32) -> Self {
        Self {
            ping_retry: self.ping_retry * factor,
            proof_interval: self.proof_interval * factor,
            link_timeout: self.link_timeout * factor,
            answer_timeout: self.answer_timeout * factor,
            flood_delay: self.flood_delay * factor,
            alarm_delay: self.alarm_delay * factor,
            detour_delay: self.detour_delay * factor,
            route_pause_max: self.route_pause_max * factor,
            flood_retry: self.flood_retry * factor,
            session_retry: self.session_retry * factor,
            queue_timeout: self.queue_timeout * factor,
            explore_interval: self.explore_interval * factor,
            ..self.clone()
        }
    }
}
