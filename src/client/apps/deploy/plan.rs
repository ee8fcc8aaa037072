//! Decides everything about a deploy, without any I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raptor_api::PlanRequest;
use raptor_model::{AppRecord, Name, SecretRecords};
use raptor_planner::services::commands::{FoundData, NewRevision};
use raptor_planner::services::deploy::{resets_scale, running_spec};
use raptor_planner::services::exposure::ExposurePlan;
use raptor_planner::services::status::AppState;
use raptor_planner::services::{ChangeKind, changes_with_order};
use raptor_planner::workers::Grant;
use zeroize::Zeroizing;

use crate::apps::deploy::draft::{SealedRevision, Selection};
use crate::apps::deploy::facts::{DeployFacts, Project};
use crate::apps::deploy::first_copies::CopyChange;
use crate::apps::deploy::report::DeployPlan;
use crate::apps::exposure;
use crate::apps::images::LocalImage;
use crate::apps::jobs::unknown_outcome_warnings;
use crate::apps::project_upload::Upload;
use crate::apps::rootless::rootless_risks;
use crate::apps::safety_snapshots::replication_plan_lines;
use crate::apps::unreachable::UnconfirmedMembers;
use crate::confirm::{Consent, Risk};
use crate::error::CommandError;

/// Every decision about a deploy.
pub(super) struct PlannedDeploy {
    /// The request for the agent. Its secrets are in [`Uploads::secrets`] until they are encrypted.
    pub(super) revision: NewRevision,
    pub(super) uploads: Uploads,
    pub(super) questions: Questions,
    /// The description for the user, without the scheduler's steps.
    pub(super) summary: DeployPlan,
    /// The request for those steps.
    pub(super) steps_request: PlanRequest,
    /// The names of all secrets whose values come from the project, even if they are unchanged.
    pub(super) own_secrets: BTreeSet<String>,
    pub(super) warnings: Vec<String>,
    /// Whether this revision already runs and is ready, and the deploy changes nothing else.
    pub(super) is_repetition: bool,
}

/// What the cluster needs before it can run the revision.
pub(super) struct Uploads {
    pub(super) images: Vec<LocalImage>,
    pub(super) files: Arc<Upload>,
    /// The plain values of the new secrets, by name.
    pub(super) secrets: BTreeMap<Name, Zeroizing<String>>,
}

/// What the user must agree to.
#[derive(Debug, Default)]
pub(super) struct Questions {
    /// The effects that `--yes` does not confirm.
    pub(super) risks: Vec<Risk>,
    /// The actions that `--yes` confirms.
    pub(super) confirmations: Vec<String>,
    /// How to keep the data, if the app seems to be an existing app under a new name.
    pub(super) renaming_advice: Option<String>,
    /// The first copies that need consent, by the name of their volume. The deploy goes on without
    /// that consent.
    pub(super) first_copies: BTreeMap<String, Risk>,
}

/// Turns `project` into the revision, the uploads and the questions of its deploy.
///
/// # Errors
///
/// Fails if the revision conflicts with the cluster, for example over a port or a volume.
pub(super) fn plan_deploy(
    project: &Project,
    facts: &DeployFacts,
) -> Result<PlannedDeploy, CommandError> {
    let cluster = &facts.cluster;
    let record = cluster.deployed(project.app());
    let mut sealed = Selection::new(project, cluster)?
        .locate(&facts.survey)?
        .seal(&facts.files, &facts.images)?;

    let mut warnings = std::mem::take(&mut sealed.data.warnings);
    warnings.extend(facts.files.warnings.iter().cloned());
    warnings.extend(facts.images.warnings());
    if record.is_some() {
        warnings.extend(UnconfirmedMembers::new(&cluster.members).warning());
    }
    warnings.extend(unknown_outcome_warnings(record, &sealed.jobs));

    let mut ports = ExposurePlan::default();
    let SealedRevision { spec, networks, data, .. } = &mut sealed;
    if spec.services.values().any(|service| !service.ports.is_empty()) {
        ports = exposure::plan(record, spec, networks, &facts.placement, project.can_consent);
        warnings.extend(exposure::unknown_member_warnings(spec, networks));
        exposure::add_loopback_note(spec, networks, data);
    }

    let uploads = Uploads {
        images: facts.images.local.clone(),
        files: Arc::clone(&facts.files.upload),
        secrets: sealed.secrets.missing_values(&sealed.spec),
    };
    let known = cluster.apps.get(project.app()).cloned().unwrap_or_default();
    let copies = CopyChange::new(&known, &sealed.spec, &sealed.data)
        .plan(&facts.copies, &facts.survey.members)?;
    warnings.extend(copies.warnings);
    let mut summary = summarise(record, &sealed, &ports, facts);
    summary.copies.splice(..0, copies.lines);
    let is_ready = facts.status.as_ref().is_some_and(|status| {
        status.state == AppState::Ready && status.revision == summary.revision
    });
    let mut scaled_services = record.into_iter().flat_map(|record| record.scale.keys());
    let is_repetition = is_ready
        && uploads.secrets.is_empty()
        && uploads.files.is_empty()
        && sealed.jobs.is_empty()
        && ports.consents.is_empty()
        && !scaled_services.any(|service| resets_scale(&sealed.spec, service));

    let questions = Questions {
        first_copies: copies.offers,
        ..find_questions(project, facts, &sealed, &ports)
    };
    let steps_request = sealed.steps_request();
    let mut revision = NewRevision {
        data: FoundData::new(&sealed.data, &known),
        spec: sealed.spec,
        jobs: sealed.jobs,
        ..NewRevision::default()
    };
    for ((service, node), consent) in ports.consents {
        revision.public_ports.entry(service).or_default().insert(node, consent);
    }

    let own_secrets = sealed.secrets.provided_names();
    Ok(PlannedDeploy {
        revision,
        uploads,
        questions,
        summary,
        steps_request,
        own_secrets,
        warnings,
        is_repetition,
    })
}

fn find_questions(
    project: &Project,
    facts: &DeployFacts,
    sealed: &SealedRevision,
    ports: &ExposurePlan,
) -> Questions {
    let app = project.app();
    let data = &sealed.data;

    let mut risks = Vec::new();
    for action in &data.missing_data {
        risks.push(Risk::new(Consent::MissingData, action));
    }
    for shared in &data.shared_writes {
        risks.push(Risk::new(Consent::SharedWrites, shared.to_string()));
    }
    if let Some(action) = &data.firewall_bypass {
        risks.push(Risk::new(Consent::FirewallBypass, action));
    }
    if facts.files.changes.removes_data() {
        let action = "delete the member's copies of the files that were removed locally";
        risks.push(Risk::new(Consent::FileDeletion, action));
    }
    for path in &facts.live_merges {
        let action = format!("merge your files into {path}, where a service has written");
        risks.push(Risk::new(Consent::FileMerge, action));
    }

    let members = &facts.cluster.members;
    if members.iter().any(|member| member.is_rootless) {
        let mut selected = project.reading.app.clone();
        selected.services.retain(|name, _| project.is_selected(name));
        risks.extend(rootless_risks(
            facts.cluster.deployed(app).and_then(running_spec),
            &selected,
            members,
        ));
    }
    risks.extend(facts.abandoned_volumes.iter().cloned());

    let mut renaming_advice = None;
    if !project.is_named
        && let Some(former) = &data.former_app
    {
        renaming_advice = Some(exposure::renaming_advice(app, former));
        let action = format!("start {app} without the data of {}", former.name);
        risks.push(Risk::new(Consent::MissingData, action));
    }

    let mut confirmations = Vec::from_iter(data.question.clone());
    if !ports.questions.is_empty() {
        confirmations.push(format!("open to the internet: {}", ports.questions.join("; ")));
    }
    Questions { risks, confirmations, renaming_advice, first_copies: BTreeMap::new() }
}

fn summarise(
    record: Option<&AppRecord>,
    sealed: &SealedRevision,
    ports: &ExposurePlan,
    facts: &DeployFacts,
) -> DeployPlan {
    let SealedRevision { spec, jobs, .. } = sealed;
    let empty = AppRecord::default();
    let mut changes =
        changes_with_order(record.unwrap_or(&empty), record.and_then(running_spec), spec, jobs);
    for change in &mut changes {
        if change.change == ChangeKind::Add {
            change.details =
                sealed.details_if_new.get(&change.service).cloned().unwrap_or_default();
        }
        if jobs.contains(&change.service) {
            change.details.push("runs once".to_owned());
        }
    }

    DeployPlan {
        app: spec.name.clone(),
        revision: spec.revision(),
        changes,
        data: sealed.data.findings.clone(),
        copies: replication_plan_lines(record, spec),
        files: facts.files.changes.clone(),
        open: ports.open.clone(),
        needs_consent: ports.questions.clone(),
        workers: describe_grants(sealed),
        steps: Vec::new(),
    }
}

/// Describes what each worker will receive of the app, keyed by the worker's name.
fn describe_grants(sealed: &SealedRevision) -> BTreeMap<Name, Vec<String>> {
    let visible = sealed.secrets.user_visible_names(&sealed.spec);
    let mut grants = BTreeMap::new();
    for worker in sealed.networks.values().filter_map(|network| network.worker.as_ref()) {
        let grant = Grant::in_revisions(worker, &[&sealed.spec]);
        let mut items: Vec<String> = grant
            .services
            .iter()
            .map(|service| format!("tasks of {service} with their variables and files"))
            .collect();
        items.extend(grant.access.ports.iter().map(|port| format!("traffic of {port}")));
        items.extend(grant.hosts.iter().map(|host| format!("host {host}")));
        // The secrets of other owners have already been rejected, so their records are not needed.
        let secrets = grant.secrets(&SecretRecords::new());
        items.extend(secrets.intersection(&visible).map(|name| format!("secret {name}")));
        if !items.is_empty() {
            grants.insert(worker.name.clone(), items);
        }
    }
    grants
}

#[cfg(test)]
mod tests;
