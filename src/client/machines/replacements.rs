//! Tells the author of a rule who could replace its machines, and asks before it may use privileged
//! containers.

use std::time::Duration;

use raptor_api::ApiClient;
use raptor_api::request::GetFleetPlan;
use raptor_machines::compute::LOCAL_DRIVER;
use raptor_machines::config::LoadedConfig;
use raptor_machines::needs::modules_of;
use raptor_model::{MachineCapability, Member, Purpose, ScalingRule};
use raptor_planner::machines::fleet::view::SOURCE_CHECK_TIMEOUT;
use raptor_planner::machines::{BlockReason, FleetPlan, GuestKind};
use raptor_planner::problems::REPLACEMENT_REMEDY;
use raptor_sys::retry::retry_until;
use raptor_sys::wait::announce_if_slow;

use crate::confirm::{Consent, Risk, offer_risk};
use crate::error::CommandError;
use crate::session::Session;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

const PRIVILEGED: &str = "this rule may create members as containers inside other members. To run Docker apps, those \
     containers must be privileged: root in one of them is root on the member that hosts it";

/// Returns the value for [`ScalingRule::privileged`]. Prompts the user only if the rule has no
/// value yet and may need privileged containers.
pub(crate) async fn ask_for_privileges(
    session: &Session,
    client: &ApiClient,
    loaded: &LoadedConfig,
    rule: &ScalingRule,
) -> Result<Option<bool>, CommandError> {
    if rule.privileged.is_some() || !may_need_privileges(loaded, rule, &client.members().await?) {
        return Ok(rule.privileged);
    }

    session.alert(PRIVILEGED);
    let risk = Risk::new(Consent::Privileged, "allow privileged containers");
    let is_allowed = offer_risk(session, risk).await?;
    if is_allowed.is_none() {
        session.alert(&format!(
            "they stay unprivileged unless you agree on a terminal, or add {}",
            Consent::Privileged.flag()
        ));
    }
    Ok(is_allowed)
}

/// Returns whether `rule` may create members as containers that have to run containers themselves.
fn may_need_privileges(loaded: &LoadedConfig, rule: &ScalingRule, members: &[Member]) -> bool {
    let LoadedConfig { config, modules, .. } = loaded;
    let driver_of = |name: &str| config.compute_types.get(name).map(|entry| entry.driver.as_str());
    let makes_guests = |name: &&str| driver_of(name).and_then(GuestKind::of_driver).is_some();
    if !rule.role.may(Purpose::RunPrivileged) {
        return false;
    }

    let sources = rule.candidate_compute_types(&config.default_compute_type);
    let installed =
        modules_of(config, modules, rule.server_type().unwrap_or(&config.default_server_type));
    if installed.iter().any(|module| module.manifest.needs.contains(&MachineCapability::Nesting)) {
        return sources.iter().any(makes_guests);
    }

    // `local` members replace each other without stand-ins.
    let all_are_local =
        members.iter().all(|member| driver_of(&member.compute_type) == Some(LOCAL_DRIVER));
    rule.server_type().is_none() && !all_are_local && sources.iter().skip(1).any(makes_guests)
}

/// Tells the user which sources could replace the machines of the rule `name`, which has just been
/// written, and warns of obstacles.
pub async fn report_replacement_sources(session: &Session, client: &ApiClient, name: &str) {
    // The members check their drivers only once there is a rule.
    let checked = retry_until(SOURCE_CHECK_TIMEOUT * 2, POLL_INTERVAL, || async {
        match client.call(&GetFleetPlan).await {
            Ok(plan) if !is_conclusive(&plan, name) => None,
            response => Some(response),
        }
    });
    let Some(Ok(plan)) =
        announce_if_slow("the members to check what they can create", checked).await
    else {
        session.alert(
            "warning: it is not known yet who could replace these machines; see `raptor status`",
        );
        return;
    };
    let Some(state) = plan.rules.iter().find(|state| state.rule == name) else { return };

    for source in state.replacements.iter().flat_map(|replacements| &replacements.sources) {
        session.remark(&format!("rule {name} can use {source}"));
    }
    if let Some(warning) = state.replacement_warning() {
        session.alert(&format!("warning: {warning}\n   hint: {REPLACEMENT_REMEDY}"));
    }
    for wait in plan.waits.iter().filter(|wait| wait.rule.as_deref() == Some(name)) {
        if matches!(
            wait.why,
            BlockReason::NoDriver | BlockReason::HasData | BlockReason::FleetMaximum
        ) {
            session.alert(&format!("warning: {}", wait.message));
        }
    }
}

/// Returns whether `plan` has the final list of sources that could replace the machines of the rule
/// `name`. A provisional list counts as final once all machines can be replaced.
fn is_conclusive(plan: &FleetPlan, name: &str) -> bool {
    let state = plan.rules.iter().find(|state| state.rule == name);
    state.and_then(|state| state.replacements.as_ref()).is_none_or(|replacements| {
        !replacements.is_provisional
            || (replacements.irreplaceable.is_empty() && !replacements.sources.is_empty())
    })
}
