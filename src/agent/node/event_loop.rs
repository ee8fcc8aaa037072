//! The event loop. It waits for packets, requests, the disk and timers, and passes them to
//! [`Core`].
//!
//! The loop has its own thread, so that a controller that computes or waits for the disk cannot
//! make the member look dead.

use std::time::Duration;

use futures_util::StreamExt as _;
use raptor_mesh::LagMeter;
use raptor_model::Moment;
use raptor_sys::clock::Clock;
use raptor_sys::task::{RuntimeThread, spawn};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};

use crate::cluster::handle::Command;
use crate::host::{HostEvent, HostSubscription};
use crate::net::port_mapping::MappingReport;
use crate::node::storage::StorageResult;
use crate::node::{Core, CoreEvent, StopReason};

/// Timers that are due within this time are handled together, because each wakeup costs CPU time.
const TICK: Duration = Duration::from_millis(10);

/// The maximum number of commands that are handled before the socket is read again.
const COMMAND_BATCH: usize = 32;

/// How often the main thread sends a heartbeat, which tells the event loop that the main thread is
/// not blocked.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// How old the main thread's last heartbeat may be before the agent counts as paused. After a
/// pause, controllers treat what they knew as outdated.
const HEARTBEAT_LATE: Duration = Duration::from_millis(1500);

/// If the main thread is blocked for this long, the event loop stops too, so that other members
/// take over.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(20);

/// The channels from which the event loop receives its work.
pub struct EventSources {
    pub commands: mpsc::Receiver<Command>,
    pub stored: mpsc::UnboundedReceiver<StorageResult>,
    pub inbox: mpsc::Receiver<CoreEvent>,
    pub mapped: mpsc::Receiver<MappingReport>,
    pub clock: Clock,
}

/// The state that the event loop hands back when it exits, and the reason for exiting.
pub struct LoopExit {
    pub core: Core,
    pub reason: std::io::Result<StopReason>,
}

/// Runs the event loop on `thread` until the agent stops. The caller's thread counts as the main
/// thread.
pub async fn run_on(thread: &RuntimeThread, mut core: Core, sources: EventSources) -> LoopExit {
    let (heartbeat, last_heartbeat) = watch::channel(Instant::now());
    let mut task = thread.enter(|| {
        spawn(async move {
            let reason = run(&mut core, sources, last_heartbeat).await;
            LoopExit { core, reason }
        })
    });

    loop {
        if let Ok(result) = timeout(HEARTBEAT_INTERVAL, &mut task).await {
            // Only dropping `thread` could cancel the task, so an error is a panic.
            return result.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
        }
        heartbeat.send_replace(Instant::now());
    }
}

async fn run(
    core: &mut Core,
    mut sources: EventSources,
    mut last_heartbeat: watch::Receiver<Instant>,
) -> std::io::Result<StopReason> {
    let HostSubscription { mut events, reports_addresses } = core.host().subscribe()?;
    core.set_addresses_watched(reports_addresses);
    let mut ports = core.watch_published_ports();
    let mut commands = Vec::with_capacity(COMMAND_BATCH);
    let mut lag = LagMeter::default();

    loop {
        if let Some(reason) = core.stop_reason() {
            return Ok(reason);
        }

        if last_heartbeat.borrow_and_update().elapsed() > HEARTBEAT_TIMEOUT {
            tracing::warn!(
                "the main thread is not running; this member is unreachable until it resumes"
            );
            // The sender is only dropped together with the agent.
            let _ = last_heartbeat.changed().await;
        }

        let now = core.now();
        let due = round_up_to_tick(core.next_timeout(), now);
        core.set_lag_factor(lag.factor(now));

        let (socket, channel, interface) = core.packet_sources();
        tokio::select! {
            readable = socket.ready() => match readable {
                Ok(()) => core.receive_packets(),
                Err(error) => {
                    tracing::error!(%error, "the mesh socket has failed");
                    core.stop(StopReason::Asked, false);
                }
            },
            arrival = interface.next_event() => core.receive_interface_packets(arrival),
            Some((destination, packet)) = channel.next_outgoing() => {
                core.send_stream_packets(destination, packet);
            }
            () = sleep_until(sources.clock.to_instant(due)) => {
                let is_main_thread_running = last_heartbeat.borrow().elapsed() < HEARTBEAT_LATE;
                if is_main_thread_running {
                    core.handle_timeout();
                } else {
                    core.run_due_timers();
                }
            }
            count = sources.commands.recv_many(&mut commands, COMMAND_BATCH) => {
                // The core has a handle itself, so the queue stays open while it runs.
                debug_assert!(count > 0, "the queue closed while the core runs");
                for command in commands.drain(..) {
                    core.handle_command(command);
                }
            }
            Some(outcome) = sources.stored.recv() => core.handle_storage_result(outcome),
            Some(message) = sources.inbox.recv() => core.handle_core_event(message),
            Some(report) = sources.mapped.recv() => core.handle_mapping_report(report),
            Ok(()) = ports.changed() => core.refresh_members_soon(),
            Some(event) = events.next() => match event {
                HostEvent::AddressesChanged => core.addresses_changed(),
                HostEvent::ClockJumped(jump) => {
                    tracing::info!(?jump, "the clock has jumped; taking new session keys");
                    core.renew_session_keys();
                }
                HostEvent::Terminate => core.handle_termination_signal(),
            },
        }

        let handled_at = core.now();
        lag.record(handled_at, handled_at.since(due.max(now)));
    }
}

/// Returns when to handle a timer that is due at `due`: at the end of its [`TICK`], or at once if
/// it is overdue.
fn round_up_to_tick(due: Moment, now: Moment) -> Moment {
    if due <= now {
        return due;
    }
    let ticks = due.since(Moment::START).as_nanos().div_ceil(TICK.as_nanos());
    let millis = u64::try_from(ticks * TICK.as_millis()).unwrap_or(u64::MAX);
    Moment::at(Duration::from_millis(millis))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_still_lie_in_the_future_after_500_days() {
        let now = Moment::at(Duration::from_secs(500 * 24 * 3600));
        assert_eq!(round_up_to_tick(now + Duration::from_millis(1), now), now + TICK);
    }

    #[test]
    fn timers_fire_at_the_next_tick_and_overdue_timers_at_once() {
        let at = |micros| Moment::at(Duration::from_micros(micros));
        for (due, now, expected) in [
            (20_001, 0, 30_000),
            (29_999, 0, 30_000),
            (30_000, 29_999, 30_000),
            (29_999, 29_999, 29_999),
            (5, 1_000_000, 5),
        ] {
            assert_eq!(round_up_to_tick(at(due), at(now)), at(expected), "{due} at {now}");
        }
    }
}
