//! The token ring: forwards the token, serves the clients that watch it, and runs the `tick` hooks.
//! [`raptor_mesh::token_ring`] makes the decisions.
//!
//! The *monitor* is the member that starts each lap, and does so only while a watcher's request is
//! waiting. While a `tick` hook exists, one agent acts as a watcher.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use data_encoding::BASE64;
use futures_util::{Stream, StreamExt as _, stream};
use raptor_api::metrics::count_to_sample_value;
use raptor_api::ring::{
    LAP_INTERVAL_MS_DEFAULT, LAP_INTERVAL_MS_RANGE, NextLap, NextLapResponse, OfferToken, PassToken,
};
use raptor_api::{AgentError, Lap, MetricFamily, MetricKind, Request, WatchRing};
use raptor_machines::config::Home;
use raptor_machines::executor::create::home_for_new_machines;
use raptor_mesh::token_ring::{
    HOP_TIMEOUT, HeldToken, MonitorStep, Ring, RingMember, Tick, TokenChallenge, TokenError,
    TokenRingNode,
};
use raptor_model::{HookEvent, Hooks, Moment, NodeId, Purpose, SecretKey, Status};
use raptor_sys::clock::{self, Clock, wall_clock};
use raptor_sys::sync::lock;
use raptor_sys::task::spawn;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::cluster::controller_driver::{Backoff, Controller, ReconcileResult, Requeue};
use crate::cluster::view::ClusterView;
use crate::hooks::HookRunner;
use crate::peers::api::MemberApi;

/// How long the monitor holds a [`NextLap`] request open while no lap completes. This is well below
/// [`HOP_TIMEOUT`], so that a waiting monitor can be told apart from one that hangs.
const HOLD_TIME: Duration = Duration::from_secs(1);

/// How often the `tick` hooks are reloaded, to notice new hooks and changes in this machine's
/// configuration file.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// The parts of the agent that the token ring uses.
#[derive(Clone)]
pub struct RingContext {
    pub(crate) ring: Arc<RingState>,
    pub(crate) cluster: Cluster,
    pub(crate) api: MemberApi,
}

/// This member's state in the token ring.
pub struct RingState {
    ring_node: Mutex<TokenRingNode>,
    /// Notified when a token has come back to this member.
    returned: Notify,
    clock: Clock,
    home: Home,
    hooks: Mutex<Option<TickHooks>>,
}

/// The cached hooks, because loading the configuration takes much longer than forwarding the token.
struct TickHooks {
    hooks: Hooks,
    layer: Arc<Value>,
    loaded_at: Moment,
}

impl RingState {
    pub fn new(key: &SecretKey, home: &Home) -> Self {
        // The run number only has to differ from earlier runs. It need not be secret.
        let run =
            clock::random_bytes().map_or_else(|_| wall_clock().as_millis(), u64::from_le_bytes);
        Self {
            ring_node: Mutex::new(TokenRingNode::new(key.clone(), run)),
            returned: Notify::new(),
            clock: Clock::start(),
            home: home.clone(),
            hooks: Mutex::default(),
        }
    }

    /// Returns the challenge that another member must sign in order to pass the token to this
    /// member.
    pub fn challenge(&self) -> TokenChallenge {
        lock(&self.ring_node).challenge(self.clock.now())
    }

    pub fn metrics(&self) -> [MetricFamily; 3] {
        let counts = lock(&self.ring_node).counts();
        let family = |name, help| MetricFamily::new(name, MetricKind::Counter, help);
        [
            family("raptor_ring_ticks_total", "Laps in which the ring's token has arrived.")
                .with_sample(&[], count_to_sample_value(counts.ticks)),
            family("raptor_ring_dropped_ticks_total", "Ticks whose hook did not run.")
                .with_sample(&[], count_to_sample_value(counts.ticks_dropped)),
            family("raptor_ring_dropped_tokens_total", "Tokens that were rejected.")
                .with_sample(&[("reason", "forged")], count_to_sample_value(counts.forged))
                .with_sample(&[("reason", "replayed")], count_to_sample_value(counts.replayed))
                .with_sample(&[("reason", "duplicate")], count_to_sample_value(counts.duplicate)),
        ]
    }
}

/// Returns the current ring of full members. Workers are excluded, because they may neither call
/// other members nor cause commands to run there.
async fn view(agent: &RingContext) -> Result<Ring, AgentError> {
    let members = agent.cluster.observe_fleet().await?.members;
    let full = members.into_iter().filter(|(_, seen)| seen.role.may(Purpose::CommandMembers));
    let members = full.map(|(id, seen)| {
        let is_alive = matches!(seen.status, Status::Alive | Status::Suspect);
        RingMember { id, name: seen.name, is_alive }
    });
    Ok(Ring::new(members.collect()))
}

async fn call<R>(agent: &RingContext, node: NodeId, request: &R) -> Result<R::Response, AgentError>
where
    R: Request<Response: DeserializeOwned>,
{
    let timed_out = |_| Err(AgentError::Unavailable("it did not respond in time".to_owned()));
    timeout(HOP_TIMEOUT, agent.api.call(node, request)).await.unwrap_or_else(timed_out)
}

/// Converts the requested interval between laps to a duration. Fails if it is outside
/// [`LAP_INTERVAL_MS_RANGE`].
fn lap_interval(every_ms: u64) -> Result<Duration, AgentError> {
    if !LAP_INTERVAL_MS_RANGE.contains(&every_ms) {
        let (least, most) = LAP_INTERVAL_MS_RANGE.into_inner();
        return Err(AgentError::Invalid(format!("every_ms must be between {least} and {most}")));
    }
    Ok(Duration::from_millis(every_ms))
}

/// Returns a stream of the token's completed laps. Fails if the interval is invalid or this member
/// is not in the ring.
pub async fn watch_laps(
    agent: RingContext,
    request: WatchRing,
) -> Result<impl Stream<Item = Lap> + Send + 'static, AgentError> {
    let every_ms = request.every_ms.unwrap_or(LAP_INTERVAL_MS_DEFAULT);
    lap_interval(every_ms)?;
    if view(&agent).await?.member(agent.cluster.me()).is_none() {
        let message = "this member is not in the ring: it is a worker, or has not finished joining";
        return Err(AgentError::Unavailable(message.to_owned()));
    }

    // The first lap is requested with the shortest interval, so that the watcher does not have to
    // wait for it.
    let first = (agent, None, *LAP_INTERVAL_MS_RANGE.start());
    let laps = stream::unfold(first, move |(agent, mut last, wait_ms)| async move {
        loop {
            let ring = view(&agent).await.ok()?;
            if let Some(lap) = request_next_lap(&agent, &ring, wait_ms, &mut last).await {
                return Some((lap, (agent, last, every_ms)));
            }
        }
    });
    Ok(laps.take(request.laps.unwrap_or(usize::MAX)))
}

/// Watches the token for as long as this member is responsible for a `tick` hook.
pub(crate) struct TickWatcher {
    agent: RingContext,
    last_lap: Option<LastLap>,
}

/// The last lap that a watcher has seen.
#[derive(Clone, Copy)]
struct LastLap {
    /// The member that reported the lap.
    monitor: NodeId,
    /// The lap's number, from [`NextLapResponse::seen`].
    number: u64,
}

impl TickWatcher {
    pub(crate) fn new(agent: RingContext) -> Self {
        Self { agent, last_lap: None }
    }
}

impl Controller for TickWatcher {
    const NAME: &'static str = "tick-hooks";
    const BACKOFF: Backoff = Backoff::constant(RELOAD_INTERVAL);
    type Input = ();

    fn input(_: &ClusterView) {}

    async fn reconcile(&mut self, (): &Self::Input) -> ReconcileResult {
        let Some(ring) = ring_to_watch(&self.agent).await? else {
            return Ok(Requeue::After(RELOAD_INTERVAL));
        };
        request_next_lap(&self.agent, &ring, LAP_INTERVAL_MS_DEFAULT, &mut self.last_lap).await;
        Ok(Requeue::After(Duration::ZERO))
    }
}

/// Returns the ring if this member must keep the token moving for a `tick` hook, and `None`
/// otherwise.
///
/// The monitor is responsible for the hooks in the document. Each member is responsible for those
/// in its own file.
async fn ring_to_watch(agent: &RingContext) -> anyhow::Result<Option<Ring>> {
    let layer = agent.cluster.document().config.clone();
    let mut shared_hooks = layer["hooks"].as_object().into_iter().flatten();
    let is_shared = shared_hooks.any(|(_, hook)| hook["event"] == json!(HookEvent::Tick));
    if !is_shared && !has_own_tick_hook(agent).await? {
        return Ok(None);
    }

    let ring = view(agent).await?;
    let is_responsible = if is_shared {
        ring.living().next() == Some(agent.cluster.me())
    } else {
        ring.member(agent.cluster.me()).is_some()
    };
    Ok(is_responsible.then_some(ring))
}

async fn has_own_tick_hook(agent: &RingContext) -> anyhow::Result<bool> {
    // This spares an idle agent from loading the whole configuration every few seconds.
    let file =
        raptor_sys::async_fs::read_to_string(home_for_new_machines(&agent.ring.home).config_file())
            .await;
    if !file.is_ok_and(|text| text.contains("\"tick\"")) {
        return Ok(false);
    }
    Ok(tick_hooks(agent).await?.values().any(|hook| hook.event == HookEvent::Tick))
}

/// Requests the next lap from the first reachable member of the ring, and updates `last`.
/// Returns `None` if no lap completed in time or no member responded.
async fn request_next_lap(
    agent: &RingContext,
    ring: &Ring,
    every_ms: u64,
    last: &mut Option<LastLap>,
) -> Option<Lap> {
    for node in ring.living() {
        let seen = last.filter(|lap| lap.monitor == node).map(|lap| lap.number);
        if let Ok(response) = call(agent, node, &NextLap { seen, every_ms }).await {
            *last = Some(LastLap { monitor: node, number: response.seen });
            return response.lap;
        }
    }
    sleep(HOLD_TIME).await;
    None
}

/// Handles a watcher's request as the monitor: starts a lap if one is due, and waits up to
/// [`HOLD_TIME`] for a lap.
pub async fn next_lap(agent: RingContext, request: NextLap) -> Result<NextLapResponse, AgentError> {
    let state = &agent.ring;
    let every = lap_interval(request.every_ms)?;
    let seen = request.seen.unwrap_or_else(|| lock(&state.ring_node).latest_lap());
    let ring = view(&agent).await?;
    let deadline = state.clock.now() + HOLD_TIME;

    loop {
        let returned = state.returned.notified();
        let now = state.clock.now();
        let step =
            lock(&state.ring_node).handle_watch_request(now, wall_clock(), &ring, seen, every);
        match step {
            MonitorStep::Respond(lap) => {
                return Ok(NextLapResponse { seen: lap.lap, lap: Some(lap) });
            }
            MonitorStep::Start(handover) => {
                spawn(start_lap(agent.clone(), ring.clone(), handover));
            }
            MonitorStep::Wait(_) if now >= deadline => {
                return Ok(NextLapResponse { seen, lap: None });
            }
            MonitorStep::Wait(until) => {
                let _ = timeout(until.min(deadline).since(now), returned).await;
            }
        }
    }
}

async fn start_lap(agent: RingContext, ring: Ring, handover: HeldToken) {
    // The watcher may have failed to reach the real monitor, which other members still follow.
    for earlier in ring.living().take_while(|node| *node != agent.cluster.me()) {
        if call(&agent, earlier, &OfferToken).await.is_ok() {
            return;
        }
    }
    forward_token(agent, handover).await;
}

/// Passes the token to the next member that accepts it, and skips unreachable members.
async fn forward_token(agent: RingContext, mut handover: HeldToken) {
    let state = &agent.ring;
    while let Some(node) = handover.next_member() {
        let passing = async {
            let challenge = call(&agent, node, &OfferToken).await?;
            let token = lock(&state.ring_node).sign(state.clock.now(), &handover, challenge);
            call(&agent, node, &PassToken { token: BASE64.encode(&token) }).await
        };
        match passing.await {
            Ok(()) | Err(AgentError::Conflict(_)) => return,
            Err(error) => tracing::debug!(node = %node.short(), %error, "ring: skipped a member"),
        }
    }
}

/// Accepts the token from another member, forwards it, and runs the `tick` hooks.
pub async fn receive_token(agent: RingContext, request: PassToken) -> Result<(), AgentError> {
    let state = &agent.ring;
    let ring = view(&agent).await?;

    // A token that is not valid Base64 counts as forged.
    let token = BASE64.decode(request.token.as_bytes()).unwrap_or_default();
    let arrival = lock(&state.ring_node).receive(state.clock.now(), &ring, &token);
    let arrival = arrival.map_err(|error| match error {
        TokenError::Duplicate => AgentError::Conflict(error.to_string()),
        TokenError::Forged | TokenError::Replayed => AgentError::Invalid(error.to_string()),
    })?;

    match arrival.onward {
        Some(handover) => drop(spawn(forward_token(agent.clone(), handover))),
        None => state.returned.notify_waiters(),
    }
    if let Some(tick) = arrival.tick {
        spawn(run_hooks(agent.clone(), tick));
    }
    Ok(())
}

/// Runs the `tick` hooks for `first` and for any ticks that arrive meanwhile.
/// Ticks have their own queue, so that they do not crowd out the hooks of rare events.
async fn run_hooks(agent: RingContext, first: Tick) {
    let state = &agent.ring;
    let runner = HookRunner::new(&state.home, &agent.cluster);
    let mut next = Some(first);
    while let Some(Tick { lap, ticks }) = next {
        let details = json!({"lap": lap, "ticks": ticks});
        match tick_hooks(&agent).await {
            Ok(hooks) => runner.run(&hooks, HookEvent::Tick, details).await,
            Err(error) => tracing::warn!(%error, "the hooks of a tick cannot run"),
        }
        next = lock(&state.ring_node).finish_tick();
    }
}

async fn tick_hooks(agent: &RingContext) -> anyhow::Result<Hooks> {
    let state = &agent.ring;
    let layer = agent.cluster.document().config.clone();
    let now = state.clock.now();
    if let Some(known) = &*lock(&state.hooks)
        && known.layer == layer
        && now.since(known.loaded_at) < RELOAD_INTERVAL
    {
        return Ok(known.hooks.clone());
    }
    let hooks = HookRunner::new(&state.home, &agent.cluster).load().await?;
    *lock(&state.hooks) = Some(TickHooks { hooks: hooks.clone(), layer, loaded_at: now });
    Ok(hooks)
}
