//! Answers the API's requests about bans.

use std::io::Write as _;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use raptor_api::AgentError;
use raptor_api::bans::{
    AddBans, BanChange, BanCheck, BanFault, BanOverview, BanRow, CheckBans, CompareBans, ListBans,
    PushBans, RemoveBans,
};
use raptor_model::{Name, Role, Status};
use raptor_store::bans::{Origin, TEXT_SIZE_MAX, TTL_MAX};
use raptor_sys::clock::wall_clock;
use raptor_sys::sync::lock;
use raptor_sys::task::spawn_blocking;
use tokio::time::timeout;

use crate::bans::filter::BanFilter;
use crate::bans::{BanContext, Bans, describe, logins, not_enforced, view, warnings};
use crate::cluster::observations::BanView;

/// How long a person waits for another member, and for this one to enforce and store a change.
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);
const ROUND_TIMEOUT: Duration = Duration::from_secs(25);

const SILENT: &str = "no answer, so its logins are unknown; it gets the list when it is back";
const STAYS: &str = "no answer, so it may still have the ban; run this again when it is back";

pub(crate) async fn list(agent: BanContext, _: ListBans) -> Result<BanOverview, AgentError> {
    let (view, now) = (view(&agent).await?, wall_clock());
    let mut overview = BanOverview::default();
    {
        let list = agent.bans.list();
        overview.bans.extend(list.bans(now).map(|ban| BanRow {
            address: ban.address,
            expires_at: ban.expires_at(),
            left_ms: ban.expires_at().as_millis() - now.as_millis(),
            by: ban.by.clone(),
            reason: ban.reason.clone(),
            suspended: list.protection(ban.address, &view.own, now),
        }));
    }
    if !overview.bans.is_empty() {
        overview.warnings = ask_all(&agent, &view, Vec::new()).await.change.warnings;
    }
    Ok(overview)
}

pub(crate) async fn add(agent: BanContext, request: AddBans) -> Result<BanChange, AgentError> {
    let (bans, view) = (&agent.bans, commanding(&agent).await?);
    let AddBans { addresses, ttl_ms, reason, operator, source, login, dry_run } = request;
    let (addresses, ttl) = (canonical(addresses), Duration::from_millis(ttl_ms));
    if ttl.is_zero() || ttl > TTL_MAX {
        return Err(AgentError::Invalid("a ban lasts more than 0 and at most 30 days".to_owned()));
    }
    if [&reason, &operator].into_iter().chain(&source).any(|text| text.len() > TEXT_SIZE_MAX) {
        let limit = format!("reason, source and operator have at most {TEXT_SIZE_MAX} bytes each");
        return Err(AgentError::Invalid(limit));
    }
    let (name, is_person) = (&view.own.name, source.is_none());
    if is_person {
        check_disk(bans, &view)?;
    }
    if let Some(login) = login {
        logins::record(&bans.home, login);
    }
    // Members share their logins while the list is in use, so a flood need not ask them each time.
    let asks_all = is_person || !bans.list().is_in_use();
    let Survey { mut change, own_faults } =
        if asks_all { ask_all(&agent, &view, addresses.clone()).await } else { Survey::default() };
    let (origin, by) = match source {
        Some(source) => (program(&view, source.clone()), format!("{source} on {name}")),
        None => (Origin::Person, operator),
    };
    {
        let (mut list, now) = (bans.list(), wall_clock());
        if let Some(login) = login {
            list.record_login(login, &name.to_string(), now);
        }
        for address in addresses {
            if let Some(why) = list.protection(address, &view.own, now) {
                change.refused.insert(address, why);
            } else if !change.refused.contains_key(&address) {
                change.changed.push(address);
                if !dry_run {
                    list.write((address, origin.clone()), ttl, &by, &reason, now);
                }
            }
        }
    }
    if change.changed.is_empty() {
        change.warnings.clear();
    } else if !dry_run {
        settle(bans, &view, is_person, &own_faults, &mut change).await;
    }
    Ok(change)
}

pub(crate) async fn remove(
    agent: BanContext,
    request: RemoveBans,
) -> Result<BanChange, AgentError> {
    let (bans, view) = (&agent.bans, commanding(&agent).await?);
    let only = request.source.map(|source| program(&view, source));
    let mut change = BanChange::default();
    for address in canonical(request.addresses) {
        let (mut list, now) = (bans.list(), wall_clock());
        let mut origins: Vec<Origin> =
            list.bans_of(address, now).map(|ban| ban.origin.clone()).collect();
        origins.retain(|origin| only.as_ref().is_none_or(|only| only == origin));
        if !origins.is_empty() {
            change.changed.push(address);
        } else if only.is_none() {
            change.refused.insert(address, "it is not banned".to_owned());
        }
        for origin in origins.into_iter().filter(|_| !request.dry_run) {
            list.write((address, origin), Duration::ZERO, "", "", now);
        }
    }
    if !change.changed.is_empty() && !request.dry_run {
        settle(bans, &view, only.is_none(), &[], &mut change).await;
    }
    if only.is_none() {
        // Also if nothing was banned here: a member that is away may know a ban that nobody else does.
        let answers = check_all(&agent, &view, Vec::new()).await;
        let silent = answers.into_iter().filter(|(_, answer)| answer.is_none());
        change.warnings.extend(warnings(silent.map(|(name, _)| (name, STAYS.to_owned()))));
    }
    Ok(change)
}

pub(crate) async fn check(agent: BanContext, request: CheckBans) -> Result<BanCheck, AgentError> {
    let bans = &agent.bans;
    let unread = if request.addresses.is_empty() { None } else { logins::refresh(bans).await };
    let view = view(&agent).await?;
    let unable = if view.shares_computer {
        Some(BanFault::SharesComputer)
    } else {
        let filter = BanFilter::new(agent.cluster.me().address());
        let probe = spawn_blocking(move || filter.is_installed()).await;
        probe.map_err(|_| AgentError::stopping())?.err().map(|error| not_enforced(&error))
    };

    let mut faults = lock(&bans.faults).clone();
    if faults.is_empty() {
        faults.extend(unable);
    }
    if let Some(unread) = unread
        && !faults.contains(&unread)
    {
        faults.push(unread);
    }

    let (list, now) = (bans.list(), wall_clock());
    let refusal = |address| Some((address, list.protection(address, &view.own, now)?));
    Ok(BanCheck { refused: request.addresses.into_iter().filter_map(refusal).collect(), faults })
}

pub(crate) fn push(bans: &Bans, request: PushBans) {
    let mut list = bans.list();
    let before = list.revision();
    list.merge(request.entries, request.clock, wall_clock());
    if list.revision() != before {
        bans.rounds.wanted.notify_one();
    }
}

pub(crate) fn compare(bans: &Bans, request: &CompareBans) -> Option<Vec<u64>> {
    let mut list = bans.list();
    list.expire(wall_clock());
    (list.digest() != request.digest).then(|| list.bucket_digests())
}

/// The answer of each member; none if it is silent.
async fn check_all(
    agent: &BanContext,
    view: &BanView,
    addresses: Vec<IpAddr>,
) -> Vec<(Name, Option<BanCheck>)> {
    let request = &CheckBans { addresses };
    let asked = view.members.iter().map(|(node, name, status)| async move {
        if matches!(status, Status::Failed | Status::Left) {
            return (name.clone(), None);
        }
        let answer = timeout(CHECK_TIMEOUT, agent.api.call(*node, request)).await;
        (name.clone(), answer.ok().and_then(Result::ok))
    });
    join_all(asked).await
}

/// What all members have against banning some addresses, and which of them cannot enforce bans.
#[derive(Default)]
struct Survey {
    change: BanChange,
    /// The faults of this member that the warnings of `change` contain.
    own_faults: Vec<BanFault>,
}

async fn ask_all(agent: &BanContext, view: &BanView, addresses: Vec<IpAddr>) -> Survey {
    let mut survey = Survey::default();
    let mut problems = Vec::new();
    for (name, answer) in check_all(agent, view, addresses).await {
        let Some(BanCheck { refused, faults }) = answer else {
            problems.push((name, SILENT.to_owned()));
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

/// Starts a round. A person waits for it, and hears of the faults that are not `reported` yet.
async fn settle(
    bans: &Bans,
    view: &BanView,
    is_person: bool,
    reported: &[BanFault],
    change: &mut BanChange,
) {
    if !is_person {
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

/// With a full disk the caller's own login may not be recorded.
fn check_disk(bans: &Bans, view: &BanView) -> Result<(), AgentError> {
    let probe = tempfile::tempfile_in(bans.home.agent_folder());
    probe.and_then(|mut file| file.write_all(b"\n")).map_err(|error| {
        AgentError::Unavailable(format!(
            "{} cannot write to its disk ({error}), so it may not know your own address; \
             use another member with --connect",
            view.own.name
        ))
    })
}

async fn commanding(agent: &BanContext) -> Result<BanView, AgentError> {
    let view = view(agent).await?;
    if view.role != Role::Full {
        let why = format!("{} is a worker; only full members change bans", view.own.name);
        return Err(AgentError::Forbidden(why));
    }
    Ok(view)
}

fn program(view: &BanView, source: String) -> Origin {
    Origin::Program { member: view.own.name.clone(), source }
}

fn canonical(mut addresses: Vec<IpAddr>) -> Vec<IpAddr> {
    for address in &mut addresses {
        *address = address.to_canonical();
    }
    addresses.sort_unstable();
    addresses.dedup();
    addresses
}
