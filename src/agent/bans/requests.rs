//! Handles the API requests that list, add, remove and replicate bans.

use std::io::Write as _;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use raptor_api::AgentError;
use raptor_api::bans::{
    AddBans, BanChange, BanCheck, BanOverview, BanRow, CheckBans, CompareBans, ListBans, PushBans,
    RemoveBans,
};
use raptor_machines::operator_logins;
use raptor_model::{Name, Purpose, Status};
use raptor_planner::problems::faults::BanFault;
use raptor_store::bans::{Origin, TEXT_SIZE_MAX, TTL_MAX};
use raptor_sys::clock::wall_clock;
use raptor_sys::sync::lock;
use raptor_sys::task::spawn_blocking;
use tokio::time::timeout;

use crate::bans::filter::BanFilter;
use crate::bans::{BanContext, Bans, describe, logins, not_enforced, view, warnings};
use crate::cluster::observations::BanView;

/// How long an operator's request waits for the response of another member.
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);
/// How long an operator's request waits for this member to enforce and save a change.
const ROUND_TIMEOUT: Duration = Duration::from_secs(25);

const UNREACHABLE_WARNING: &str =
    "unreachable, so its logins are unknown; it will receive the ban list when it is back";
const BAN_MAY_REMAIN_WARNING: &str =
    "unreachable, so it may still have the ban; run this again when it is back";

/// Returns the active bans, with warnings about members that cannot enforce them.
pub(crate) async fn list(agent: BanContext, _: ListBans) -> Result<BanOverview, AgentError> {
    let view = view(&agent).await?;
    let now = wall_clock();

    let mut overview = BanOverview::default();
    {
        let list = agent.bans.list();
        overview.bans.extend(list.bans(now).map(|ban| BanRow {
            address: ban.address,
            expires_at: ban.expires_at(),
            left_ms: ban.expires_at().as_millis() - now.as_millis(),
            by: ban.by.clone(),
            reason: ban.reason.clone(),
            suspended: list.protection_reason(ban.address, &view.own, now),
        }));
    }

    if !overview.bans.is_empty() {
        overview.warnings = survey_members(&agent, &view, Vec::new()).await.change.warnings;
    }
    Ok(overview)
}

/// Bans the requested addresses, except those that a member protects, such as an operator's own
/// address.
pub(crate) async fn add(agent: BanContext, request: AddBans) -> Result<BanChange, AgentError> {
    let bans = &agent.bans;
    let view = view_as_full_member(&agent).await?;
    let AddBans { addresses, ttl_ms, reason, operator, source, login, dry_run } = request;
    let addresses = canonical(addresses);
    let ttl = Duration::from_millis(ttl_ms);

    if ttl.is_zero() || ttl > TTL_MAX {
        return Err(AgentError::Invalid(
            "the duration of a ban must be more than 0 and at most 30 days".to_owned(),
        ));
    }
    if [&reason, &operator].into_iter().chain(&source).any(|text| text.len() > TEXT_SIZE_MAX) {
        let limit =
            format!("the reason, source and operator are limited to {TEXT_SIZE_MAX} bytes each");
        return Err(AgentError::Invalid(limit));
    }

    let name = &view.own.name;
    let is_operator = source.is_none();
    if is_operator {
        check_disk(bans, &view)?;
    }
    if let Some(login) = login {
        operator_logins::record_operator_login(&bans.home, login);
    }

    // Members share their logins while the list is in use, so a flood of automatic bans need not
    // query them each time.
    let asks_all = is_operator || !bans.list().is_in_use();
    let ProtectionSurvey { mut change, own_faults } = if asks_all {
        survey_members(&agent, &view, addresses.clone()).await
    } else {
        ProtectionSurvey::default()
    };
    let (origin, by) = match source {
        Some(source) => (automatic_origin(&view, source.clone()), format!("{source} on {name}")),
        None => (Origin::Person, operator),
    };

    {
        let mut list = bans.list();
        let now = wall_clock();
        if let Some(login) = login {
            list.record_login(login, &name.to_string(), now);
        }
        for address in addresses {
            if let Some(protection) = list.protection_reason(address, &view.own, now) {
                change.refused.insert(address, protection);
            } else if !change.refused.contains_key(&address) {
                change.changed.push(address);
                if !dry_run {
                    list.set_entry((address, origin.clone()), ttl, &by, &reason, now);
                }
            }
        }
    }

    if change.changed.is_empty() {
        change.warnings.clear();
    } else if !dry_run {
        enforce_change(bans, &view, is_operator, &own_faults, &mut change).await;
    }
    Ok(change)
}

/// Lifts the bans of the requested addresses. A request with a `source` lifts only the bans that
/// this source added.
pub(crate) async fn remove(
    agent: BanContext,
    request: RemoveBans,
) -> Result<BanChange, AgentError> {
    let bans = &agent.bans;
    let view = view_as_full_member(&agent).await?;
    let only = request.source.map(|source| automatic_origin(&view, source));

    let mut change = BanChange::default();
    for address in canonical(request.addresses) {
        let mut list = bans.list();
        let now = wall_clock();
        let mut origins: Vec<Origin> =
            list.bans_of(address, now).map(|ban| ban.origin.clone()).collect();
        origins.retain(|origin| only.as_ref().is_none_or(|only| only == origin));
        if !origins.is_empty() {
            change.changed.push(address);
        } else if only.is_none() {
            change.refused.insert(address, "it is not banned".to_owned());
        }
        if !request.dry_run {
            for origin in origins {
                list.set_entry((address, origin), Duration::ZERO, "", "", now);
            }
        }
    }

    if !change.changed.is_empty() && !request.dry_run {
        enforce_change(bans, &view, only.is_none(), &[], &mut change).await;
    }
    if only.is_none() {
        // Warn even if nothing was banned here, because an unreachable member may have a ban that
        // no other has.
        let responses = check_all(&agent, &view, Vec::new()).await;
        let unreachable = responses.into_iter().filter(|(_, response)| response.is_none());
        change.warnings.extend(warnings(
            unreachable.map(|(name, _)| (name, BAN_MAY_REMAIN_WARNING.to_owned())),
        ));
    }
    Ok(change)
}

/// Returns which of the requested addresses this member protects, and the faults that affect its
/// bans.
pub(crate) async fn check_protected_addresses(
    agent: BanContext,
    request: CheckBans,
) -> Result<BanCheck, AgentError> {
    let bans = &agent.bans;
    let login_fault =
        if request.addresses.is_empty() { None } else { logins::refresh_logins(bans).await };
    let view = view(&agent).await?;
    let enforcement_fault = if view.shares_host {
        Some(BanFault::SharesComputer)
    } else {
        let filter = BanFilter::new(agent.cluster.me().address());
        let probe = spawn_blocking(move || filter.is_installed()).await;
        probe.map_err(|_| AgentError::stopping())?.err().map(|error| not_enforced(&error))
    };

    let mut faults = lock(&bans.faults).clone();
    if faults.is_empty() {
        faults.extend(enforcement_fault);
    }
    if let Some(login_fault) = login_fault
        && !faults.contains(&login_fault)
    {
        faults.push(login_fault);
    }

    let list = bans.list();
    let now = wall_clock();
    let rejection = |address| Some((address, list.protection_reason(address, &view.own, now)?));
    Ok(BanCheck { refused: request.addresses.into_iter().filter_map(rejection).collect(), faults })
}

/// Merges the entries that another member has pushed into the ban list.
pub(crate) fn merge_pushed_entries(bans: &Bans, request: PushBans) {
    let mut list = bans.list();
    let before = list.revision();
    list.merge(request.entries, request.clock, wall_clock());
    if list.revision() != before {
        bans.rounds.wanted.notify_one();
    }
}

/// Compares another member's digest with this member's ban list. Returns the digest of each bucket
/// if they differ.
pub(crate) fn compare_digest(bans: &Bans, request: &CompareBans) -> Option<Vec<u64>> {
    let mut list = bans.list();
    list.expire(wall_clock());
    if list.digest() == request.digest { None } else { Some(list.bucket_digests()) }
}

/// Sends [`CheckBans`] to every member, and returns each member's response, or `None` if the
/// request failed.
async fn check_all(
    agent: &BanContext,
    view: &BanView,
    addresses: Vec<IpAddr>,
) -> Vec<(Name, Option<BanCheck>)> {
    let request = &CheckBans { addresses };
    let calls = view.members.iter().map(|(node, name, status)| async move {
        if matches!(status, Status::Failed | Status::Left) {
            return (name.clone(), None);
        }
        let response = timeout(CHECK_TIMEOUT, agent.api.call(*node, request)).await;
        (name.clone(), response.ok().and_then(Result::ok))
    });
    join_all(calls).await
}

/// The combined responses of all members: which addresses they protect, and which members cannot
/// enforce bans.
#[derive(Default)]
struct ProtectionSurvey {
    change: BanChange,
    /// This member's own faults. They are already among the warnings in `change`.
    own_faults: Vec<BanFault>,
}

async fn survey_members(
    agent: &BanContext,
    view: &BanView,
    addresses: Vec<IpAddr>,
) -> ProtectionSurvey {
    let mut survey = ProtectionSurvey::default();
    let mut problems = Vec::new();
    for (name, response) in check_all(agent, view, addresses).await {
        let Some(BanCheck { refused, faults }) = response else {
            problems.push((name, UNREACHABLE_WARNING.to_owned()));
            continue;
        };

        survey.change.refused.extend(refused);
        problems.extend(describe(&faults).map(|problem| (name.clone(), problem)));
        if name == view.own.name {
            survey.own_faults = faults;
        }
    }
    survey.change.warnings = warnings(problems);
    survey
}

/// Triggers an enforcement round. For an operator's request, also waits for the round and adds a
/// warning to `change` for the faults that are not in `reported`.
async fn enforce_change(
    bans: &Bans,
    view: &BanView,
    is_operator: bool,
    reported: &[BanFault],
    change: &mut BanChange,
) {
    if !is_operator {
        return bans.rounds.wanted.notify_one();
    }

    let problem = if bans.rounds.run(ROUND_TIMEOUT).await {
        let mut faults = lock(&bans.faults).clone();
        faults.retain(|fault| !reported.contains(fault));
        describe(&faults)
    } else {
        Some("the change is neither enforced nor on disk yet".to_owned())
    };
    change.warnings.extend(warnings(problem.map(|problem| (view.own.name.clone(), problem))));
}

/// Fails if this member cannot write to its disk, because the operator's own login may then not
/// have been recorded.
fn check_disk(bans: &Bans, view: &BanView) -> Result<(), AgentError> {
    let probe = tempfile::tempfile_in(bans.home.agent_directory());
    probe.and_then(|mut file| file.write_all(b"\n")).map_err(|error| {
        AgentError::Unavailable(format!(
            "{} cannot write to its disk ({error}), so it may not know your own address; \
             use another member with --connect",
            view.own.name
        ))
    })
}

/// Returns the ban view, or fails if this member is a worker and therefore may not change bans.
async fn view_as_full_member(agent: &BanContext) -> Result<BanView, AgentError> {
    let view = view(agent).await?;
    if !view.role.may(Purpose::ChangeBans) {
        let message = format!("{} is a worker; only full members can change bans", view.own.name);
        return Err(AgentError::Forbidden(message));
    }
    Ok(view)
}

fn automatic_origin(view: &BanView, source: String) -> Origin {
    Origin::Program { member: view.own.name.clone(), source }
}

/// Converts IPv4-mapped addresses to IPv4, sorts the addresses and removes duplicates.
fn canonical(mut addresses: Vec<IpAddr>) -> Vec<IpAddr> {
    for address in &mut addresses {
        *address = address.to_canonical();
    }
    addresses.sort_unstable();
    addresses.dedup();
    addresses
}
