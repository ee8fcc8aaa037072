//! Decides for one volume or path where it is, who lacks it, and whether it may be created.

use raptor_model::service::{Replicas, paths_overlap};
use raptor_model::{AppRecord, AppSpec, NodeId, Revision};

use crate::services::desired::{targets, written_keys};
use crate::services::plan::HostResource;
use crate::services::survey::{
    Claim, ComposeProject, DataKind, DataPlan, EngineState, Found, MemberInventory, Situation,
    is_container, names, one_per_computer,
};
use crate::services::volumes::{app_volumes, data_name, is_exclusive};

struct Place<'a> {
    situation: &'a Situation<'a>,
    key: &'a str,
    claim: &'a Claim<'a>,
    /// The member that a takeover or the record has chosen.
    fixed: Option<NodeId>,
    /// Without that, the member of the other data of its services.
    bound: Option<NodeId>,
    /// The members on which it may be used, and those of them whose answer is missing.
    possible: Vec<&'a MemberInventory>,
    silent: Vec<&'a MemberInventory>,
    /// The most that one of them has.
    best: Option<Found>,
}

/// `taken` is the project whose containers this deploy stops.
pub(super) fn plan(
    situation: &Situation<'_>,
    (key, claim): (&str, &Claim<'_>),
    taken: Option<&ComposeProject>,
    plan: &mut DataPlan,
) {
    let place = Place::new(situation, key, claim, plan);
    if claim.is_new && !claim.pinned.is_empty() {
        place.pin(plan);
        if claim.kind != DataKind::HostPath && situation.pending_takeover().is_none() {
            place.check_inherited(plan);
        }
        if claim.kind != DataKind::HostPath {
            place.check_outdated(plan);
        }
    }
    if claim.kind == DataKind::HostPath {
        place.record_path(plan);
    }
    if claim.is_new && !is_settled(situation.record, key) {
        place.check_answers(plan);
    }
    // `external` says that others use the volume, too.
    let is_shared = claim.must_exist && claim.kind == DataKind::DockerVolume;
    if claim.is_new && claim.is_written && !is_shared {
        place.check_writers(taken, plan);
    }
}

/// Whether the recorded member of `key` counts. That of an absolute path does not if only failed deploys have
/// written it: the members say again where it is.
fn is_settled(record: &AppRecord, key: &str) -> bool {
    let writes = |spec: &AppSpec| {
        spec.services.values().flat_map(|it| written_keys(spec, it)).any(|other| other == key)
    };
    let has_failed = |revision: &Revision| {
        record.observed.failed.keys().any(|attempt| attempt.revision() == revision)
            && record
                .observed
                .last_good
                .iter()
                .chain(&record.observed.previous_good)
                .all(|good| good != revision)
    };
    let mut revisions =
        record.intent.revisions.keys().filter(|it| record.spec(it).is_some_and(writes)).peekable();
    let is_only_tried =
        key.starts_with('/') && revisions.peek().is_some() && revisions.all(has_failed);
    record.ownership.volumes.contains_key(key) && !is_only_tried
}

/// The member of the data that binds the same services as `key`.
fn bound_member(situation: &Situation<'_>, key: &str, plan: &DataPlan) -> Option<NodeId> {
    let (record, mut related) = (situation.record, Vec::<String>::new());
    for target in targets(record, situation.spec, &|_| String::new()).into_values() {
        let data = target.binds.iter().chain(target.slot_binds.values().flatten());
        let keys: Vec<String> = data.map(HostResource::key).collect();
        if !target.is_global && keys.iter().any(|other| paths_overlap(other, key)) {
            related.extend(keys);
        }
    }
    let settled = record.ownership.volumes.iter().filter(|(other, _)| is_settled(record, other));
    let mut known = settled.chain(&plan.volumes);
    known
        .find(|(other, _)| related.iter().any(|it| paths_overlap(it, other)))
        .map(|(_, node)| *node)
}

impl<'a> Place<'a> {
    fn new(
        situation: &'a Situation<'a>,
        key: &'a str,
        claim: &'a Claim<'a>,
        plan: &DataPlan,
    ) -> Self {
        let is_pinned = !claim.pinned.is_empty();
        let is_taken = situation.in_place.contains(key)
            || (is_pinned && situation.pending_takeover().is_some());
        let taken = situation.takeover.filter(|_| is_taken).map(|takeover| takeover.node);
        let recorded = situation.record.ownership.volumes.get(key).copied();
        let fixed = taken.or(recorded.filter(|_| is_pinned && is_settled(situation.record, key)));
        let is_open = claim.is_new && is_pinned && fixed.is_none();
        let bound = if is_open { bound_member(situation, key, plan) } else { None };
        let is_possible = |member: &&MemberInventory| match fixed.or(bound) {
            Some(node) => member.node == node,
            None if is_pinned => claim.pinned.iter().all(|service| member.may_run(service)),
            None => claim.services.iter().any(|service| member.may_run(service)),
        };
        let possible: Vec<&MemberInventory> =
            situation.members.iter().filter(is_possible).collect();
        let silent =
            possible.iter().copied().filter(|member| member.is_silent(claim.kind)).collect();
        let best = possible.iter().filter_map(|member| member.found(key)).max();
        Self { situation, key, claim, fixed, bound, possible, silent, best }
    }

    fn pin(&self, plan: &mut DataPlan) {
        let Self { situation, key, claim, best, .. } = *self;
        let mut holders = self.possible.clone();
        holders.retain(|member| member.found(key) == best);
        let tried =
            situation.record.ownership.volumes.iter().find(|(other, _)| {
                paths_overlap(other, key) && !is_settled(situation.record, other)
            });
        holders.sort_by_key(|member| tried.is_some_and(|(_, node)| *node != member.node));
        // Any of the members with an empty folder will do, but the planner would follow a failed deploy.
        if best.is_none() || (claim.kind == DataKind::HostPath && best == Some(Found::Empty)) {
            plan.volumes.extend(tried.and(holders.first()).map(|it| (key.to_owned(), it.node)));
            return;
        }
        let is_in_use = |member: &&MemberInventory| {
            situation.apps.values().any(|app| app.ownership.volumes.get(key) == Some(&member.node))
        };
        let is_volume = claim.kind.is_volume();
        if is_volume && holders.iter().any(is_in_use) {
            // Apps that share a volume mean the same one.
            holders.retain(is_in_use);
        }
        if matches!(claim.kind, DataKind::DockerVolume | DataKind::HostPath) {
            holders = one_per_computer(holders);
        }
        let Some(holder) = holders.first() else { return };
        if holders.len() > 1 && best == Some(Found::Data) {
            let or = if is_volume { "" } else { ", or add `:ro` if it is only read" };
            let holders = names(&holders);
            return plan.refusals.push(format!(
                "{key} is on several members ({holders}): choose one with `x-machines: [NAME]`{or}"
            ));
        }
        plan.volumes.insert(key.to_owned(), holder.node);
        let is_left_by_compose = self.fixed.is_none()
            && !claim.must_exist
            && holder.inventory.as_ref().is_some_and(|it| it.compose_volumes.contains(key));
        if is_left_by_compose {
            plan.findings.push(format!(
                "uses {key} on {}, which Compose has made. Without Compose's containers, raptor does not \
                 find their `./` folders and unnamed volumes",
                holder.name
            ));
            plan.question.get_or_insert_with(|| "use the volumes that Compose has left".to_owned());
        } else {
            plan.findings.push(format!("uses {key} on {}", holder.name));
        }
    }

    /// The members with kept data that the deploy must continue with: the data of this app before its
    /// removal, or a volume of the same name that another app has left, as after a renaming.
    fn kept_owners(&self) -> Vec<NodeId> {
        let Self { situation, key, claim, .. } = *self;
        if let Some(owner) = situation.record.ownership.volumes.get(key) {
            return if situation.record.ownership.data.is_inherited(key) {
                vec![*owner]
            } else {
                Vec::new()
            };
        }

        let is_used = app_volumes(situation.apps)
            .iter()
            .any(|volume| volume.name == key && volume.node.is_some());
        if !claim.kind.is_volume() || claim.must_exist || is_used {
            return Vec::new();
        }

        let others = situation.apps.values().filter(|record| !is_exclusive(record, key));
        others.filter_map(|record| record.ownership.volumes.get(key).copied()).collect()
    }

    /// Whether the services can run on a member that has the files of `owner`.
    fn can_use_data_of(&self, owner: &MemberInventory) -> bool {
        if owner.has_replaced(self.key) {
            return false;
        }

        self.possible.iter().any(|member| {
            let shares_engine =
                self.claim.kind == DataKind::DockerVolume && member.shares_computer(owner);
            (member.node == owner.node || shares_engine)
                && !member.is_silent(self.claim.kind)
                && member.found(self.key).is_some()
                && self.claim.pinned.iter().all(|service| member.may_run(service))
        })
    }

    /// Rejects a deploy that cannot continue with the data which `service rm` has kept.
    fn check_inherited(&self, plan: &mut DataPlan) {
        let Self { situation, key, claim, .. } = *self;
        let kept = self.kept_owners();
        let owners: Vec<&MemberInventory> =
            situation.members.iter().filter(|member| kept.contains(&member.node)).collect();
        if kept.is_empty() || owners.iter().any(|owner| self.can_use_data_of(owner)) {
            return;
        }

        let name = data_name(&situation.spec.name, key);
        let choices = |node: &str| {
            format!(
                "`raptor volume restore {name} --at latest --node {node}` starts from its last \
                 snapshot, which lacks any later writes, and {} starts without its data",
                self.create_command(node)
            )
        };
        let Some(owner) = owners.first() else {
            return plan.refusals.push(format!(
                "{name} is on a member that has left, or on a worker that the file excludes: {}",
                choices("NAME")
            ));
        };

        let node = owner.name.as_str();
        if owner.is_silent(claim.kind) {
            plan.refusals.push(format!(
                "{name} is on {node}, which does not answer: bring it back. Otherwise {}",
                choices("NAME")
            ));
        } else if !claim.pinned.iter().all(|service| owner.may_run(service)) {
            plan.refusals.push(format!(
                "{name} is on {node}, where its services may not run: allow {node} in the file, deploy, \
                 and use `raptor service move`. `raptor volume rm {name} --node {node}` deletes the data"
            ));
        } else if owner.has_replaced(key) {
            plan.refusals.push(format!(
                "{name} on {node} was replaced by another volume: {}",
                choices(node)
            ));
        } else if owner.found(key).is_some() {
            plan.refusals.push(format!(
                "{name} is on {node}, and other data of its services is not: deploy without {name}, \
                 run `raptor service move APP/SERVICE {node}`, and add it again"
            ));
        } else if claim.kind == DataKind::ProjectPath {
            // No command creates a single path, and the app itself may have deleted this one.
            plan.warnings.push(format!("{key} is missing on {node}; `raptor volume restore {name} --at latest` brings it back"));
            plan.question.get_or_insert_with(|| format!("start {key} without its data"));
        } else {
            plan.refusals.push(format!(
                "{name} is missing on {node}. If you have changed its service between process and \
                 container, deploy the earlier runtime first. Otherwise {}",
                choices(node)
            ));
        }
    }

    /// Rejects the volume that a former owner has kept since the data was moved or recovered.
    fn check_outdated(&self, plan: &mut DataPlan) {
        let Self { situation, key, claim, .. } = *self;
        let member = |node: NodeId| situation.members.iter().find(|member| member.node == node);
        let Some(chosen) = plan.volumes.get(key).copied().and_then(member) else { return };
        let is_chosen = |node: NodeId| {
            let shares_engine = member(node).is_some_and(|other| other.shares_computer(chosen));
            node == chosen.node || (claim.kind == DataKind::DockerVolume && shares_engine)
        };

        // Apps can share a named volume, but not the paths of their project directories.
        let mut apps = Vec::new();
        if claim.kind != DataKind::ProjectPath {
            apps.extend(situation.apps.values().map(AsRef::as_ref));
        }
        apps.push(situation.record);

        let histories = apps.into_iter().filter_map(|app| app.ownership.data.histories.get(key));
        let histories =
            histories.filter(|history| history.has_been_on(chosen.node)).collect::<Vec<_>>();
        if histories.iter().any(|history| history.owner().is_some_and(is_chosen)) {
            return;
        }

        let mut last_owners = histories.iter().filter_map(|history| Some(history.current()?.owner));
        if let Some(last_owner) = last_owners.find(|owner| !is_chosen(*owner)) {
            let name = data_name(&situation.spec.name, key);
            plan.refusals.push(format!(
                "{name} on {old} is outdated, because the data has since been on {new}: `raptor volume rm \
                 {name} --node {old}` deletes the old volume, and {} accepts it",
                self.create_command(chosen.name.as_str()),
                old = chosen.name,
                new = member(last_owner).map_or("a former member", |owner| owner.name.as_str()),
            ));
        }
    }

    fn create_command(&self, node: &str) -> String {
        let name = data_name(&self.situation.spec.name, self.key);
        let driver =
            if self.claim.kind == DataKind::DockerVolume { "" } else { " --driver folder" };
        format!("`raptor volume create {name} --node {node}{driver}`")
    }

    fn record_path(&self, plan: &mut DataPlan) {
        let Self { situation, key, claim, best, .. } = *self;
        let mut path = situation.record.ownership.host_paths.get(key).cloned().unwrap_or_default();
        // Each task of a global service has its own, also on a member that joins later.
        let is_global = claim.services.iter().any(|service| service.replicas == Replicas::Global);
        let stays_new = path.is_new && (is_global || best < Some(Found::Data));
        // What the app has had and is gone now is never replaced by an empty folder.
        let is_unused = claim.is_new && !is_settled(situation.record, key);
        let is_nowhere = best.is_none() && self.silent.is_empty() && !self.possible.is_empty();
        path.is_new = !claim.must_exist && (stays_new || (is_unused && is_nowhere));

        let is_in_place = situation.in_place.contains(key);
        let chosen = self.fixed.or(situation.pending_takeover().map(|takeover| takeover.node));
        let lacks = |member: &&MemberInventory| {
            let lacked = path.lacking.contains(&member.node);
            // An empty folder may be where a disk is not mounted. It drives no running task away.
            let needs_data = !is_global && (claim.is_new || lacked);
            let needed = if needs_data { best } else { best.min(Some(Found::Empty)) };
            let is_lacking =
                if member.inventory.is_some() { member.found(key) < needed } else { lacked };
            chosen != Some(member.node) && (is_in_place || (is_lacking && !path.is_new))
        };
        let lacking = situation.members.iter().filter(lacks).map(|member| member.node).collect();
        path.lacking = lacking;
        if let Some(node) = self.fixed.filter(|_| is_in_place && claim.is_written) {
            plan.volumes.insert(key.to_owned(), node);
        }
        if claim.is_new && path.is_new {
            plan.findings.push(format!("creates the empty folder {key}"));
            let inner = key.strip_prefix(situation.folder).filter(|inner| inner.starts_with('/'));
            plan.warnings.extend(inner.filter(|_| !is_in_place).map(|inner| {
                format!("{key} starts empty: an absolute path is the member's; `.{inner}` sends your files")
            }));
        }
        plan.host_paths.insert(key.to_owned(), path);
    }

    /// The members that do not answer, and that have the data as far as the document knows.
    fn silent_holders(&self) -> String {
        let Self { situation, key, claim, .. } = *self;
        let name = data_name(&situation.spec.name, key);
        let is_holder = |member: &&MemberInventory| {
            member.is_silent(claim.kind)
                && claim.pinned.iter().all(|service| member.may_run(service))
                && situation
                    .other_data
                    .iter()
                    .any(|(node, other)| *node == member.node && paths_overlap(other, &name))
        };
        names(&situation.members.iter().filter(is_holder).collect::<Vec<_>>())
    }

    fn is_missing_external_volume(&self) -> bool {
        let is_external = self.claim.kind == DataKind::DockerVolume && self.claim.must_exist;
        let have_all_answered =
            self.possible.iter().all(|member| member.engine() == EngineState::Answered);
        is_external && self.best.is_none() && !self.possible.is_empty() && have_all_answered
    }

    /// Says what is uncertain about data that the app uses for the first time.
    fn check_answers(&self, plan: &mut DataPlan) {
        let Self { situation, key, claim, best, .. } = *self;
        let (is_path, silent) = (claim.kind == DataKind::HostPath, names(&self.silent));
        let enough = if claim.is_written { Found::Data } else { Found::Empty };
        // Compose may run the app there.
        let mut hidden = self.possible.clone();
        hidden.retain(|member| member.is_alive && member.engine() == EngineState::Unknown);
        let is_first = situation.record.observed.last_good.is_none();
        let away = self.silent_holders();
        if !away.is_empty() && !claim.pinned.is_empty() && self.fixed.is_none() {
            plan.refusals.push(format!(
                "{} is on {away}, which does not answer: bring it back, choose others with `x-machines: \
                 [NAME]`, or give its data up with `raptor destroy` or `raptor evict`",
                data_name(&situation.spec.name, key)
            ));
        } else if is_first
            && claim.is_written
            && !hidden.is_empty()
            && claim.services.iter().copied().any(is_container)
        {
            plan.refusals.push(format!(
                "{key} may be in use on {}, whose Docker engine does not answer: bring it back, or choose \
                 others with `x-machines: [NAME]`",
                names(&hidden)
            ));
        } else if !silent.is_empty() && is_path && best < Some(enough) {
            plan.refusals.push(format!(
                "{key} may be on {silent}, which does not answer: bring it back, or choose others with \
                 `x-machines: [NAME]`"
            ));
        } else if !silent.is_empty() && !claim.pinned.is_empty() {
            plan.warnings.push(format!("{key} may also be on {silent}, which does not answer"));
        } else if is_path && claim.must_exist && best.is_none() && !self.possible.is_empty() {
            let possible = names(&self.possible);
            plan.refusals.push(format!(
                "{key} is not on {possible}, and raptor does not create it: correct the path, or create it"
            ));
        } else if self.is_missing_external_volume() {
            let possible = names(&self.possible);
            plan.refusals.push(format!(
                "the external volume {key} is not on {possible}: create it there, or remove `external` from the file"
            ));
        }
        let holders =
            situation.members.iter().filter(|member| member.found(key) == Some(Found::Data));
        let holders = one_per_computer(holders);
        let (has_twins, holders) = (holders.len() > 1 && !is_path, names(&holders));
        // An old owner keeps its volumes after a recovery, and one of these may have chosen the member.
        if self.bound.is_some() && best == Some(Found::Data) && has_twins {
            let bound = names(&self.possible);
            plan.warnings.push(format!(
                "{key} is on several members ({holders}). Other data of its service is on {bound}; \
                 `x-machines: [NAME]` chooses another"
            ));
            plan.question.get_or_insert_with(|| format!("use the {key} of {bound}"));
        }
        if !claim.pinned.is_empty() && best < Some(Found::Data) && !holders.is_empty() {
            plan.warnings.push(format!(
                "{key} starts without the data on {holders}, where its services may not run"
            ));
            if self.bound.is_some() || !is_path {
                plan.question.get_or_insert_with(|| format!("start {key} without its data"));
            }
        }
    }

    fn check_writers(&self, taken: Option<&ComposeProject>, plan: &mut DataPlan) {
        let (key, stopped) = (self.key, taken.map_or(&[][..], |project| &project.containers));
        for member in one_per_computer(self.possible.iter().copied()) {
            let writers = member.inventory.iter().flat_map(|inventory| &inventory.writers);
            for writer in writers.filter(|writer| writer.writes(key)) {
                if stopped.iter().all(|container| container.id != writer.id) {
                    plan.refusals.push(format!(
                        "the container {} on {} writes {key}: stop it, or add `:ro` if the app only reads",
                        writer.name, member.name
                    ));
                }
            }
        }
    }
}
