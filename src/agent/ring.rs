//! Passes the token on, serves its watchers and runs the hook `tick`. [`raptor_mesh::token_ring`] decides.
//!
//! A lap starts only while a watcher's request waits for it. While a `tick` hook exists, one agent is a watcher.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use data_encoding::BASE64;
use futures_util::{Stream, StreamExt as _, stream};
use raptor_api::metrics::count;
use raptor_api::ring::{
    EVERY_MS_DEFAULT, EVERY_MS_RANGE, NextLap, NextLapAnswer, OfferToken, PassToken,
};
use raptor_api::{AgentError, Lap, MetricFamily, MetricKind, Request, WatchRing};
use raptor_machines::config::Home;
use raptor_machines::executor::create::sibling_home;
use raptor_mesh::token_ring::{
    HOP_TIMEOUT, Handover, MonitorStep, Ring, RingMember, Station, Tick, TokenChallenge, TokenError,
};
use raptor_model::{HookEvent, Hooks, Moment, NodeId, Role, SecretKey, Status};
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

/// How long the monitor holds back its answer to [`NextLap`]. It is well below [`HOP_TIMEOUT`], so that a
/// monitor that waits differs from one that hangs.
const HOLD_TIME: Duration = Duration::from_secs(1);

/// How soon a new hook starts the token, and how soon a change in this machine's own file is noticed.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// The parts of the agent that the token ring uses.
#[derive(Clone)]
pub struct RingContext {
    pub(crate) ring: Arc<RingState>,
    pub(crate) cluster: Cluster,
    pub(crate) api: MemberApi,
}

pub struct RingState {
    station: Mutex<Station>,
    /// Notified when a token has come back to this member.
    returned: Notify,
    clock: Clock,
    home: Home,
    hooks: Mutex<Option<TickHooks>>,
}

/// Loading the configuration costs many times more than a hop.
struct TickHooks {
    hooks: Hooks,
    layer: Arc<Value>,
    loaded_at: Moment,
}

impl RingState {
    pub fn new(key: &SecretKey, home: &Home) -> Self {
        // The number has to be new, not secret.
        let run = clock::random().map_or_else(|_| wall_clock().as_millis(), u64::from_le_bytes);
        Self {
            station: Mutex::new(Station::new(key.clone(), run)),
            returned: Notify::new(),
            clock: Clock::start(),
            home: home.clone(),
            hooks: Mutex::default(),
        }
    }

    pub fn challenge(&self) -> TokenChallenge {
        lock(&self.station).challenge(self.clock.now())
    }

    pub fn metrics(&self) -> [MetricFamily; 3] {
        let counts = lock(&self.station).counts();
        let family = |name, help| MetricFamily::new(name, MetricKind::Counter, help);
        [
            family("raptor_ring_ticks_total", "Laps in which the ring's token has arrived.")
                .with(&[], count(counts.ticks)),
            family("raptor_ring_dropped_ticks_total", "Ticks whose hook did not run.")
                .with(&[], count(counts.ticks_dropped)),
            family("raptor_ring_dropped_tokens_total", "Tokens that were refused.")
                .with(&[("reason", "forged")], count(counts.forged))
                .with(&[("reason", "replayed")], count(counts.replayed))
                .with(&[("reason", "duplicate")], count(counts.duplicate)),
        ]
    }
}

/// Workers are left out: they may not call other members, nor cause programs to run there.
async fn view(agent: &RingContext) -> Result<Ring, AgentError> {
    let members = agent.cluster.observe().await?.members;
    let full = members.into_iter().filter(|(_, seen)| seen.role == Role::Full);
    let members = full.map(|(id, seen)| {
        let is_alive = matches!(seen.status, Status::Alive | Status::Suspect);
        RingMember { id, name: seen.name, is_alive }
    });
    Ok(Ring::new(members.collect()))
}

async fn call<R>(agent: &RingContext, node: NodeId, request: &R) -> Result<R::Answer, AgentError>
where
    R: Request<Answer: DeserializeOwned>,
{
    let late = |_| Err(AgentError::Unavailable("it did not answer in time".to_owned()));
    timeout(HOP_TIMEOUT, agent.api.call(node, request)).await.unwrap_or_else(late)
}

fn interval(every_ms: u64) -> Result<Duration, AgentError> {
    let (least, most) = EVERY_MS_RANGE.into_inner();
    let every = EVERY_MS_RANGE.contains(&every_ms).then(|| Duration::from_millis(every_ms));
    every.ok_or_else(|| AgentError::Invalid(format!("every_ms must be between {least} and {most}")))
}

pub async fn watch(
    agent: RingContext,
    request: WatchRing,
) -> Result<impl Stream<Item = Lap> + Send + 'static, AgentError> {
    let every_ms = request.every_ms.unwrap_or(EVERY_MS_DEFAULT);
    interval(every_ms)?;
    if view(&agent).await?.member(agent.cluster.me()).is_none() {
        let why = "this member is not in the ring: it is a worker, or has not finished joining";
        return Err(AgentError::Unavailable(why.to_owned()));
    }
    // The first lap does not wait for its turn.
    let first = (agent, None, *EVERY_MS_RANGE.start());
    let laps = stream::unfold(first, move |(agent, mut last, wait_ms)| async move {
        loop {
            let ring = view(&agent).await.ok()?;
            if let Some(lap) = ask_monitor(&agent, &ring, wait_ms, &mut last).await {
                return Some((lap, (agent, last, every_ms)));
            }
        }
    });
    Ok(laps.take(request.laps.unwrap_or(usize::MAX)))
}

/// Watches the token for as long as this member is responsible for a `tick` hook.
pub(crate) struct TickWatcher {
    agent: RingContext,
    last_lap: Option<(NodeId, u64)>,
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
        ask_monitor(&self.agent, &ring, EVERY_MS_DEFAULT, &mut self.last_lap).await;
        Ok(Requeue::After(Duration::ZERO))
    }
}

/// The monitor watches for the hooks in the document, and each member watches for those in its own file.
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
        raptor_sys::async_fs::read_to_string(sibling_home(&agent.ring.home).config_file()).await;
    if !file.is_ok_and(|text| text.contains("\"tick\"")) {
        return Ok(false);
    }
    Ok(tick_hooks(agent).await?.values().any(|hook| hook.event == HookEvent::Tick))
}

/// `last` is the monitor that answered last, with its [`NextLapAnswer::seen`].
async fn ask_monitor(
    agent: &RingContext,
    ring: &Ring,
    every_ms: u64,
    last: &mut Option<(NodeId, u64)>,
) -> Option<Lap> {
    for node in ring.living() {
        let seen = last.filter(|(monitor, _)| *monitor == node).map(|(_, seen)| seen);
        if let Ok(answer) = call(agent, node, &NextLap { seen, every_ms }).await {
            *last = Some((node, answer.seen));
            return answer.lap;
        }
    }
    sleep(HOLD_TIME).await;
    None
}

pub async fn next_lap(agent: RingContext, request: NextLap) -> Result<NextLapAnswer, AgentError> {
    let (state, every) = (&agent.ring, interval(request.every_ms)?);
    let seen = request.seen.unwrap_or_else(|| lock(&state.station).latest_lap());
    let (ring, end) = (view(&agent).await?, state.clock.now() + HOLD_TIME);
    loop {
        let (returned, now) = (state.returned.notified(), state.clock.now());
        let step = lock(&state.station).watch((now, wall_clock()), &ring, seen, every);
        match step {
            MonitorStep::Answer(lap) => return Ok(NextLapAnswer { seen: lap.lap, lap: Some(lap) }),
            MonitorStep::Start(handover) => {
                spawn(start(agent.clone(), ring.clone(), handover));
            }
            MonitorStep::Wait(_) if now >= end => return Ok(NextLapAnswer { seen, lap: None }),
            MonitorStep::Wait(until) => {
                let _ = timeout(until.min(end).since(now), returned).await;
            }
        }
    }
}

async fn start(agent: RingContext, ring: Ring, handover: Handover) {
    // The watcher may have missed the real monitor, which others still follow.
    for earlier in ring.living().take_while(|node| *node != agent.cluster.me()) {
        if call(&agent, earlier, &OfferToken).await.is_ok() {
            return;
        }
    }
    pass_on(agent, handover).await;
}

async fn pass_on(agent: RingContext, mut handover: Handover) {
    let state = &agent.ring;
    while let Some(node) = handover.next_member() {
        let passing = async {
            let challenge = call(&agent, node, &OfferToken).await?;
            let token = lock(&state.station).sign(state.clock.now(), &handover, challenge);
            call(&agent, node, &PassToken { token: BASE64.encode(&token) }).await
        };
        match passing.await {
            Ok(()) | Err(AgentError::Conflict(_)) => return,
            Err(error) => tracing::debug!(node = %node.short(), %error, "ring: passed over"),
        }
    }
}

pub async fn receive(agent: RingContext, request: PassToken) -> Result<(), AgentError> {
    let (state, ring) = (&agent.ring, view(&agent).await?);
    // What is not base64 counts as forged.
    let token = BASE64.decode(request.token.as_bytes()).unwrap_or_default();
    let arrival = lock(&state.station).receive(state.clock.now(), &ring, &token);
    let arrival = arrival.map_err(|error| match error {
        TokenError::Duplicate => AgentError::Conflict(error.to_string()),
        TokenError::Forged | TokenError::Replayed => AgentError::Invalid(error.to_string()),
    })?;
    match arrival.onward {
        Some(handover) => drop(spawn(pass_on(agent.clone(), handover))),
        None => state.returned.notify_waiters(),
    }
    if let Some(tick) = arrival.tick {
        spawn(run_hooks(agent.clone(), tick));
    }
    Ok(())
}

/// Ticks have a queue of their own, so that they do not crowd out the hooks of rare events.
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
        next = lock(&state.station).finish_tick();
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
