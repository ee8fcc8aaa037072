//! Implements `raptor spawn --compute-type pool`: asks members to set up spare hosts, and waits
//! until those have joined.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_api::fleet::VisitPurpose;
use raptor_api::{ApiClient, WriteRequest};
use raptor_machines::executor::batch::job::machine_jobs;
use raptor_model::pool::{NO_WORKERS_MESSAGE, POOL_COMPUTE_TYPE};
use raptor_model::sections::{MACHINES_SECTION, TOMBSTONES_SECTION};
use raptor_model::{CreationClaim, MachineRecords, Name, NodeId, Plan, Purpose, RequestId};
use raptor_planner::fields;
use raptor_planner::machines::spawn::{SpawnRequest, plan_spawn};
use raptor_sys::clock::wall_clock;
use tokio::time::{Instant, sleep};

use crate::error::{CommandError, check_known, to_user_error};
use crate::interrupt::Interrupt;
use crate::machines::addition::new_request_ids;
use crate::machines::cluster_snapshot::ClusterSnapshot;
use crate::machines::pool::Pool;
use crate::machines::{self, MachineChange, MachineResult, RunReport};
use crate::session::Session;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

const CONTINUES: &str =
    "the members continue without this command; `raptor plan` shows their progress";

/// Rejects a request that no member could carry out, and returns the client of a member.
pub fn check_request_and_get_client<'k>(
    known: &'k ClusterSnapshot,
    request: &SpawnRequest,
) -> Result<&'k ApiClient, CommandError> {
    check_known("server type", &request.server_type, known.config.server_types.keys())?;
    if !request.role.may(Purpose::UseSpareHost) {
        return Err(CommandError::usage(NO_WORKERS_MESSAGE).with_hint(
            "remove the host with `raptor pool rm`, and add it with `raptor slave --role worker`",
        ));
    }
    if !request.join || !request.provision {
        return Err(CommandError::usage(
            "--no-join and --no-provision do not work with spare hosts",
        ));
    }
    if known.config.fleet.paused {
        let error = CommandError::user(
            "spare hosts cannot be added to the cluster while the fleet is paused",
        );
        return Err(error.with_hint("run `raptor config set fleet.paused false` to resume it"));
    }

    known.connection.as_ref().map(|connection| &connection.client).ok_or_else(|| {
        CommandError::user("spare hosts can only be added to a running cluster")
            .with_hint("run `raptor slave USER@HOST` to create a cluster")
    })
}

/// Plans to turn free spare hosts into the machines of `request`.
pub async fn plan<'g>(
    session: &'g Session,
    known: &ClusterSnapshot,
    request: &SpawnRequest,
    mut interrupt: Interrupt,
) -> Result<MachineChange<'g>, CommandError> {
    let client = check_request_and_get_client(known, request)?.clone();
    let creators = assign_hosts(&Pool::read(session, &client).await?, request.count).await?;
    let plan = plan_spawn(request, &known.state, &mut creators.keys().copied())
        .map_err(|error| to_user_error(&error))?;
    let timeout = Duration::from_millis(known.config.fleet.node_startup_timeout_ms);

    Ok(machines::change_from_plan(session, plan, async move |plan| {
        machines::record_start(session, Some(&client), "add", &plan).await;
        let requested = write_requests(&client, &plan, &creators).await?;
        tokio::select! {
            results = wait_for(session, &client, requested, timeout) => {
                Ok(RunReport::from(results?).with_members(session, None).await)
            }
            () = interrupt.raised() => Err(CommandError::interrupted().with_hint(CONTINUES)),
        }
    }))
}

/// Chooses `count` free hosts, and binds a new machine request to each. Returns, for each request,
/// a member that can reach its host.
async fn assign_hosts(
    pool: &Pool<'_>,
    count: usize,
) -> Result<BTreeMap<RequestId, NodeId>, CommandError> {
    let reports = pool.visit_hosts(pool.unused_hosts(), VisitPurpose::Check).await?;
    let mut usable: Vec<_> = reports
        .iter()
        .filter(|(name, report)| {
            pool.hosts.get(*name).is_some_and(|host| report.state.allows_claim(host))
        })
        .collect();
    if usable.len() < count {
        let message =
            format!("not enough spare hosts are free: {count} needed, {} free", usable.len());
        let hint =
            "run `raptor pool ls` to see their state, or `raptor pool add USER@HOST` to add a host";
        return Err(CommandError::user(message).with_hint(hint));
    }

    // Running hosts come before those that must be woken.
    usable.sort_by_key(|(_, report)| report.state);
    let chosen = usable.into_iter().take(count).zip(new_request_ids());
    Ok(chosen
        .map(|((name, report), request_id)| (request_id.bound_to(name), report.member))
        .collect())
}

/// Writes the machine requests of `plan`, each with a claim for its member in `creators`. Returns
/// the machines' names.
async fn write_requests(
    client: &ApiClient,
    plan: &Plan,
    creators: &BTreeMap<RequestId, NodeId>,
) -> Result<BTreeMap<RequestId, Name>, CommandError> {
    let now = wall_clock();
    let mut requested = BTreeMap::new();
    let mut changes = Vec::new();
    for mut job in machine_jobs(plan, &MachineRecords::new(), now) {
        let lifecycle = &mut job.record.lifecycle;
        lifecycle.claim =
            Some(CreationClaim { claimant: creators[&job.request_id], at: now, attempt: 0 });
        lifecycle.driver_scope = Some(POOL_COMPUTE_TYPE.to_owned());

        changes.push(fields::machine(job.request_id).set(&job.record));
        requested.insert(job.request_id, job.record.name);
    }

    client
        .write_document(&WriteRequest { note: "request spare hosts".to_owned(), changes })
        .await?;
    Ok(requested)
}

async fn wait_for(
    session: &Session,
    client: &ApiClient,
    requested: BTreeMap<RequestId, Name>,
    timeout: Duration,
) -> Result<Vec<MachineResult>, CommandError> {
    let progress = session.ui.progress();
    for name in requested.values() {
        progress.stage(name.as_str(), "a member is setting up a spare host");
    }

    let deadline = Instant::now() + timeout;
    let mut results = Vec::new();
    for (request_id, name) in requested {
        let error = wait_for_join(client, request_id, deadline)
            .await
            .map_err(|error| error.with_hint(CONTINUES))?;
        let step = if error.is_some() {
            progress.failed(name.as_str(), "not set up");
            "set up a spare host"
        } else {
            progress.done(name.as_str(), "joined");
            "joined"
        };
        results.push(MachineResult {
            machine: name.to_string(),
            step: step.to_owned(),
            error,
            ..MachineResult::default()
        });
    }
    Ok(results)
}

/// Waits until a requested machine has joined. Returns `None` if it has, and otherwise the reason
/// why it failed.
async fn wait_for_join(
    client: &ApiClient,
    request_id: RequestId,
    deadline: Instant,
) -> Result<Option<String>, CommandError> {
    loop {
        let document = client.sections(&[MACHINES_SECTION, TOMBSTONES_SECTION]).await?;
        if let Some(tombstone) = document.tombstones().remove(&request_id) {
            return Ok(Some(tombstone.reason));
        }
        if let Some(record) = document.machines().get(&request_id) {
            if let Some(mark) = record.lifecycle.pending_removal() {
                return Ok(Some(mark.reason.clone()));
            }
            if record.node.is_some() && record.lifecycle.claim.is_none() {
                return Ok(None);
            }
        }

        if Instant::now() >= deadline {
            return Ok(Some(format!("it has not joined in time; {CONTINUES}")));
        }
        sleep(POLL_INTERVAL).await;
    }
}
