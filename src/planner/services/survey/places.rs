//! Decides for one volume or path which member has it, which members lack it, and whether it may be
//! created.

use raptor_model::service::{Replicas, paths_overlap};
use raptor_model::{AppRecord, AppSpec, DataKey, NodeId, Revision};

use crate::services::desired::{service_targets, written_ownership_keys};
use crate::services::host_directories::{is_managed, is_original, stored_by_other_app};
use crate::services::survey::{
    ComposeProject, DataKind, DataPlan, DataPlanInput, DataUse, EngineState, FoundContents,
    MemberInventory, is_container, names, one_per_host,
};
use crate::services::volumes::{app_volumes, data_name};

/// The members on which one volume or path may be, according to the app's record and the survey.
struct DataLocator<'a> {
    input: &'a DataPlanInput<'a>,
    key: &'a DataKey,
    data_use: &'a DataUse<'a>,
    /// The member that a takeover or the app's record has already chosen for the data.
    fixed: Option<NodeId>,
    /// The member that has other data of the same services. This is set only if `fixed` is `None`.
    bound: Option<NodeId>,
    /// The members on which the services could use the data.
    candidates: Vec<&'a MemberInventory>,
    /// The `candidates` members that have not said whether they have the data.
    unresponsive: Vec<&'a MemberInventory>,
    /// The best finding among the `candidates` members: `Data` if any has data, or else `Empty`.
    /// `None` if the volume or path exists on none of them.
    best: Option<FoundContents>,
}

/// Adds the owner of the volume or path `key` to `plan`, with any warnings and reasons to reject
/// the deploy.
///
/// `taken` is the Compose project whose containers this deploy stops.
pub(super) fn plan_data_owner(
    input: &DataPlanInput<'_>,
    key: &DataKey,
    data_use: &DataUse<'_>,
    taken: Option<&ComposeProject>,
    plan: &mut DataPlan,
) {
    let locator = DataLocator::new(input, key, data_use, plan);
    let is_split =
        data_use.is_new && data_use.kind == DataKind::HostPath && locator.check_split(plan);
    if data_use.is_new && !data_use.pinned.is_empty() {
        locator.choose_owner(plan);
        if data_use.kind != DataKind::HostPath && input.pending_takeover().is_none() {
            locator.check_inherited(plan);
        }
        if !is_split {
            locator.check_outdated(plan);
        }
    }
    if data_use.kind == DataKind::HostPath {
        locator.replace_lost_directory(plan);
        locator.record_path(plan);
    }
    if data_use.is_new && !has_settled_owner(input.record, key) {
        locator.check_responses(plan);
    }
    // `external` says that others use the volume, too.
    let is_shared = data_use.must_exist && data_use.kind == DataKind::DockerVolume;
    if data_use.is_new && data_use.is_written && !is_shared {
        locator.check_writers(taken, plan);
    }
}

/// Returns whether `key` has a recorded owner that the deploy must respect.
///
/// The owner of an absolute path is not binding if only failed deploys have written the path. The
/// survey then decides again where the path is.
fn has_settled_owner(record: &AppRecord, key: &DataKey) -> bool {
    let writes = |spec: &AppSpec| {
        spec.services
            .values()
            .flat_map(|service| written_ownership_keys(spec, service))
            .any(|other| other == *key)
    };
    let has_failed = |revision: &Revision| {
        record.failed.keys().any(|attempt| attempt.revision() == revision)
            && record.last_good.iter().chain(&record.previous_good).all(|good| good != revision)
    };

    let mut revisions = record
        .intent
        .revisions
        .keys()
        .filter(|revision| record.spec(revision).is_some_and(writes))
        .peekable();
    let is_only_tried = is_original(record, key.as_str())
        && revisions.peek().is_some()
        && revisions.all(has_failed);
    record.owners.contains_key(key) && !is_only_tried
}

/// Returns the member that has other data of the services which use `key`, or `None` if no such
/// data has an owner.
fn bound_member(input: &DataPlanInput<'_>, key: &DataKey, plan: &DataPlan) -> Option<NodeId> {
    let record = input.record;
    let mut related: Vec<DataKey> = Vec::new();
    for target in service_targets(record, input.spec, &|_| String::new()).into_values() {
        let data = target.binds.iter().chain(target.slot_binds.values().flatten());
        let keys: Vec<DataKey> = data.cloned().collect();
        if !target.is_global && keys.iter().any(|other| other.overlaps(key)) {
            related.extend(keys);
        }
    }

    let settled = record.owners.iter().filter(|(other, _)| has_settled_owner(record, other));
    let mut known = settled.chain(&plan.volumes);
    known
        .find(|(other, _)| related.iter().any(|related| related.overlaps(other)))
        .map(|(_, node)| *node)
}

impl<'a> DataLocator<'a> {
    fn new(
        input: &'a DataPlanInput<'a>,
        key: &'a DataKey,
        data_use: &'a DataUse<'a>,
        plan: &DataPlan,
    ) -> Self {
        let is_pinned = !data_use.pinned.is_empty();
        let is_taken = input.in_place.contains(key.as_str())
            || (is_pinned && input.pending_takeover().is_some());
        let settled = input.record.owners.get(key).copied();
        let settled = settled.filter(|_| is_pinned && has_settled_owner(input.record, key));
        let fixed = match input.takeover {
            Some(takeover) if is_taken && input.pending_takeover().is_some() => Some(takeover.node),
            Some(takeover) if is_taken => settled.or(Some(takeover.node)),
            _ => settled,
        };
        let is_open = data_use.is_new && is_pinned && fixed.is_none();
        let bound = if is_open { bound_member(input, key, plan) } else { None };

        let is_possible = |member: &&MemberInventory| match fixed.or(bound) {
            Some(node) => member.node == node,
            None if is_pinned => data_use.pinned.iter().all(|service| member.may_run(service)),
            None => data_use.services.iter().any(|service| member.may_run(service)),
        };
        let candidates: Vec<&MemberInventory> = input.members.iter().filter(is_possible).collect();
        let unresponsive =
            candidates.iter().copied().filter(|member| member.is_silent(data_use.kind)).collect();
        let best = candidates.iter().filter_map(|member| member.found(key)).max();
        Self { input, key, data_use, fixed, bound, candidates, unresponsive, best }
    }

    /// Records the member that already has the data as its owner. Rejects the deploy if that member
    /// is ambiguous.
    fn choose_owner(&self, plan: &mut DataPlan) {
        let Self { input, key, data_use, best, .. } = *self;
        let mut holders = self.candidates.clone();
        holders.retain(|member| member.found(key) == best);
        let tried = input
            .record
            .owners
            .iter()
            .find(|(other, _)| other.overlaps(key) && !has_settled_owner(input.record, other));
        holders.sort_by_key(|member| tried.is_some_and(|(_, node)| *node != member.node));
        // Any member with an empty directory will do, but the planner would follow the owner from a
        // failed deploy.
        if best.is_none()
            || (data_use.kind == DataKind::HostPath && best == Some(FoundContents::Empty))
        {
            if tried.is_some()
                && let Some(holder) = holders.first()
            {
                plan.volumes.insert(key.clone(), holder.node);
            }
            return;
        }

        let is_in_use = |member: &&MemberInventory| {
            input.apps.values().any(|app| app.owners.get(key) == Some(&member.node))
        };
        let is_volume = data_use.kind.is_volume();
        if is_volume && holders.iter().any(is_in_use) {
            // Apps that share a volume must all use the same instance of it.
            holders.retain(is_in_use);
        }
        if matches!(data_use.kind, DataKind::DockerVolume | DataKind::HostPath) {
            holders = one_per_host(holders);
        }
        let Some(holder) = holders.first() else { return };
        if holders.len() > 1 && best == Some(FoundContents::Data) {
            let or = if is_volume { "" } else { ", or add `:ro` if it is only read" };
            let holders = names(&holders);
            return plan.refusals.push(format!(
                "{key} is on several members ({holders}): choose one with `x-machines: [NAME]`{or}"
            ));
        }

        plan.volumes.insert(key.clone(), holder.node);
        let is_left_by_compose = self.fixed.is_none()
            && !data_use.must_exist
            && holder
                .inventory
                .as_ref()
                .is_some_and(|inventory| inventory.compose_volumes.contains(key.as_str()));
        if is_left_by_compose {
            plan.findings.push(format!(
                "uses {key} on {}, which Compose created. Without Compose's containers, raptor cannot \
                 find their `./` directories and unnamed volumes",
                holder.name
            ));
            plan.question
                .get_or_insert_with(|| "use the volumes that Compose left behind".to_owned());
        } else {
            plan.findings.push(format!("uses {key} on {}", holder.name));
        }
    }

    /// Returns the members that have data from a removed app, which this deploy must continue to
    /// use.
    ///
    /// That is the data of this app before its removal, or a volume of the same name that another
    /// app has left, for example because the app was renamed.
    fn kept_owners(&self) -> Vec<NodeId> {
        let Self { input, key, data_use, .. } = *self;
        if let Some(owner) = input.record.owners.get(key) {
            return if input.record.data.predates_app_removal(key) {
                vec![*owner]
            } else {
                Vec::new()
            };
        }

        let is_used = app_volumes(input.apps)
            .iter()
            .any(|volume| volume.name == key.as_str() && volume.node.is_some());
        if !data_use.kind.is_volume() || data_use.must_exist || is_used {
            return Vec::new();
        }

        input.apps.values().filter_map(|record| record.owner_of_data(key)).collect()
    }

    /// Returns whether the services can run on a member that has the files of `owner`.
    fn can_use_data_of(&self, owner: &MemberInventory) -> bool {
        if owner.has_replaced(self.key) {
            return false;
        }

        self.candidates.iter().any(|member| {
            let shares_engine =
                self.data_use.kind == DataKind::DockerVolume && member.shares_host(owner);
            (member.node == owner.node || shares_engine)
                && !member.is_silent(self.data_use.kind)
                && member.found(self.key).is_some()
                && self.data_use.pinned.iter().all(|service| member.may_run(service))
        })
    }

    /// Rejects a deploy that cannot continue with the data which `service rm` has kept.
    fn check_inherited(&self, plan: &mut DataPlan) {
        let Self { input, key, data_use, .. } = *self;
        let kept = self.kept_owners();
        let owners: Vec<&MemberInventory> =
            input.members.iter().filter(|member| kept.contains(&member.node)).collect();
        if kept.is_empty() || owners.iter().any(|owner| self.can_use_data_of(owner)) {
            return;
        }

        let name = data_name(&input.spec.name, input.record, key);
        let choices = |node: &str| {
            format!(
                "run `raptor volume restore {name} --at latest --node {node}` to start from its last \
                 snapshot, which lacks any later writes, or {} to start without its data",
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
        if owner.is_silent(data_use.kind) {
            plan.refusals.push(format!(
                "{name} is on {node}, which is unreachable: bring it back. Otherwise {}",
                choices("NAME")
            ));
        } else if !data_use.pinned.iter().all(|service| owner.may_run(service)) {
            plan.refusals.push(format!(
                "{name} is on {node}, where its services may not run: allow {node} in the file, deploy, \
                 and use `raptor service move`. To delete the data instead, run `raptor volume rm {name} \
                 --node {node}`"
            ));
        } else if owner.has_replaced(key) {
            plan.refusals.push(format!(
                "{name} on {node} was replaced by another volume: {}",
                choices(node)
            ));
        } else if owner.found(key).is_some() {
            plan.refusals.push(format!(
                "{name} is on {node}, but the other data of its services is elsewhere: deploy without \
                 {name}, run `raptor service move APP/SERVICE {node}`, and add it again"
            ));
        } else if data_use.kind == DataKind::ProjectPath {
            // No command creates a single path, and the app itself may have deleted this one.
            plan.warnings.push(format!(
                "{key} is missing on {node}; run `raptor volume restore {name} --at latest` to restore it"
            ));
            plan.missing_data.push(format!("start {key} without its data"));
        } else {
            plan.refusals.push(format!(
                "{name} is missing on {node}. If you have changed its service between process and \
                 container, deploy the earlier runtime first. Otherwise {}",
                choices(node)
            ));
        }
    }

    /// Asks before a service mounts a host path whose current files another app has in raptor's
    /// storage. Returns whether that is so.
    fn check_split(&self, plan: &mut DataPlan) -> bool {
        let Self { input, key, .. } = *self;
        let all = input.apps.iter().map(|(app, record)| (app, record.as_ref()));
        let others = all.filter(|(app, _)| **app != input.spec.name);
        let Some((app, directory)) = stored_by_other_app(input.record, key.as_str(), others) else {
            return false;
        };

        plan.warnings.push(format!(
            "{app} uses a copy of {directory} in raptor's storage, which only its own services can mount"
        ));
        plan.missing_data.push(format!("use {key} without the current files of {app}"));
        true
    }

    /// Rejects a deploy that would use the old volume of a former owner, whose data has since been
    /// moved or recovered.
    fn check_outdated(&self, plan: &mut DataPlan) {
        let Self { input, key, data_use, .. } = *self;
        let member = |node: NodeId| input.members.iter().find(|member| member.node == node);
        let Some(chosen) = plan.volumes.get(key).copied().and_then(member) else { return };
        let is_chosen = |node: NodeId| {
            let shares_engine = member(node).is_some_and(|other| other.shares_host(chosen));
            node == chosen.node || (data_use.kind == DataKind::DockerVolume && shares_engine)
        };

        // Apps can share a named volume, but not the paths of their project directories.
        let mut apps = Vec::new();
        if data_use.kind != DataKind::ProjectPath {
            apps.extend(input.apps.values().map(AsRef::as_ref));
        }
        apps.push(input.record);

        // The original of a host directory is outdated only while raptor stores the current data.
        apps.retain(|app| is_managed(app, key));
        let histories = apps.into_iter().filter_map(|app| app.data.histories.get(key));
        let histories =
            histories.filter(|history| history.was_ever_owned_by(chosen.node)).collect::<Vec<_>>();
        if histories.iter().any(|history| history.owner().is_some_and(is_chosen)) {
            return;
        }

        let mut last_owners = histories.iter().filter_map(|history| Some(history.current()?.owner));
        if let Some(last_owner) = last_owners.find(|owner| !is_chosen(*owner)) {
            let name = data_name(&input.spec.name, input.record, key);
            if key.is_host_path() {
                let new = member(last_owner).map_or("a former member", |owner| owner.name.as_str());
                plan.warnings.push(format!("another app has a newer copy of {name} on {new}"));
                return plan.missing_data.push(format!("use the old {name} of {}", chosen.name));
            }
            plan.refusals.push(format!(
                "{name} on {old} is outdated, because the data has since been on {new}: run `raptor \
                 volume rm {name} --node {old}` to delete the old volume, or {} to use it anyway",
                self.create_command(chosen.name.as_str()),
                old = chosen.name,
                new = member(last_owner).map_or("a former member", |owner| owner.name.as_str()),
            ));
        }
    }

    fn create_command(&self, node: &str) -> String {
        let name = data_name(&self.input.spec.name, self.input.record, self.key);
        let driver =
            if self.data_use.kind == DataKind::DockerVolume { "" } else { " --driver directory" };
        format!("`raptor volume create {name} --node {node}{driver}`")
    }

    /// Gives a host directory whose owner has left the cluster to the only member that may run its
    /// services and has files at that path. The user has probably restored the directory there.
    fn replace_lost_directory(&self, plan: &mut DataPlan) {
        let Self { input, key, data_use, .. } = *self;
        let Some(owner) = self.fixed else { return };
        if input.members.iter().any(|member| member.node == owner) || data_use.pinned.is_empty() {
            return;
        }

        let holders = one_per_host(input.members.iter().filter(|member| {
            member.found(key) == Some(FoundContents::Data)
                && data_use.pinned.iter().all(|service| member.may_run(service))
        }));
        if let [holder] = holders[..] {
            plan.volumes.insert(key.clone(), holder.node);
            plan.missing_data.push(format!(
                "use {key} on {}, without the data of the member that has left",
                holder.name
            ));
        }
    }

    /// Records which members lack an absolute path, and whether the path may be created as an empty
    /// directory.
    fn record_path(&self, plan: &mut DataPlan) {
        let Self { input, key, data_use, best, .. } = *self;
        let mut path =
            input.record.ownership.host_paths.get(key.as_str()).cloned().unwrap_or_default();
        // Each task of a global service has its own directory, including on a member that joins
        // later.
        let is_global =
            data_use.services.iter().any(|service| service.replicas == Replicas::Global);
        let stays_new = path.is_new && (is_global || best < Some(FoundContents::Data));
        // Data that the app once had and that is missing now is never replaced by an empty
        // directory.
        let is_unused = data_use.is_new && !has_settled_owner(input.record, key);
        let is_nowhere =
            best.is_none() && self.unresponsive.is_empty() && !self.candidates.is_empty();
        path.is_new = !data_use.must_exist && (stays_new || (is_unused && is_nowhere));

        let is_in_place = input.in_place.contains(key.as_str());
        let chosen = self.fixed.or(input.pending_takeover().map(|takeover| takeover.node));
        let lacks = |member: &&MemberInventory| {
            let lacked = path.lacking.contains(&member.node);
            // An empty directory may be the mount point of a missing disk. That must not drive a
            // running task away.
            let needs_data = !is_global && (data_use.is_new || lacked);
            let needed = if needs_data { best } else { best.min(Some(FoundContents::Empty)) };
            let is_lacking =
                if member.inventory.is_some() { member.found(key) < needed } else { lacked };
            chosen != Some(member.node) && (is_in_place || (is_lacking && !path.is_new))
        };
        let lacking = input.members.iter().filter(lacks).map(|member| member.node).collect();
        path.lacking = lacking;

        // The data may have moved since the takeover.
        if is_in_place
            && data_use.is_written
            && !has_settled_owner(input.record, key)
            && let Some(node) = self.fixed
        {
            plan.volumes.insert(key.clone(), node);
        }

        path.is_covered |= data_use.is_new && data_use.is_written;
        let owner = plan.volumes.get(key).or(input.record.owners.get(key));
        let member = self.candidates.iter().find(|member| Some(&member.node) == owner);
        let holders = self.candidates.iter().filter(|member| member.found(key).is_some());
        if let Some(member) = member.or(holders.min_by_key(|member| member.node))
            && let Some(inventory) = &member.inventory
            && data_use.is_written
        {
            // An empty directory may be the mount point of a share that is not mounted now.
            let is_proven_local = member.found(key) == Some(FoundContents::Data);
            path.is_foreign = is_original(input.record, key.as_str())
                && (inventory.foreign_paths.contains(key.as_str())
                    || (path.is_foreign && !is_proven_local));
        }
        if data_use.is_new && path.is_new {
            plan.findings.push(format!("creates the empty directory {key}"));
            if !is_in_place
                && let Some(inner) = key.as_str().strip_prefix(input.directory)
                && inner.starts_with('/')
            {
                plan.refusals.push(format!(
                    "{key} would start empty: an absolute path refers to the member's file system; use \
                     `.{inner}` to upload your files"
                ));
            }
        }
        plan.host_paths.insert(key.to_string(), path);
    }

    /// Lists the names of the members that have the data according to the document, but have not
    /// responded.
    fn unreachable_members(&self) -> String {
        let Self { input, key, data_use, .. } = *self;
        let name = data_name(&input.spec.name, input.record, key);
        let is_holder = |member: &&MemberInventory| {
            member.is_silent(data_use.kind)
                && data_use.pinned.iter().all(|service| member.may_run(service))
                && input
                    .other_data
                    .iter()
                    .any(|(node, other)| *node == member.node && paths_overlap(other, &name))
        };
        names(&input.members.iter().filter(is_holder).collect::<Vec<_>>())
    }

    fn is_missing_external_volume(&self) -> bool {
        let is_external = self.data_use.kind == DataKind::DockerVolume && self.data_use.must_exist;
        let have_all_responded =
            self.candidates.iter().all(|member| member.engine() == EngineState::Answered);
        is_external && self.best.is_none() && !self.candidates.is_empty() && have_all_responded
    }

    /// Rejects the deploy or warns if data that the app uses for the first time is missing, or may
    /// be on another member.
    fn check_responses(&self, plan: &mut DataPlan) {
        let Self { input, key, data_use, best, .. } = *self;
        let is_path = data_use.kind == DataKind::HostPath;
        let unresponsive = names(&self.unresponsive);
        let enough = if data_use.is_written { FoundContents::Data } else { FoundContents::Empty };
        // Compose may be running the app on a member whose engine does not respond.
        let mut hidden = self.candidates.clone();
        hidden.retain(|member| member.is_alive && member.engine() == EngineState::Unknown);
        let is_first = input.record.last_good.is_none();
        let away = self.unreachable_members();
        if !away.is_empty() && !data_use.pinned.is_empty() && self.fixed.is_none() {
            plan.refusals.push(format!(
                "{} is on {away}, which is unreachable: bring it back, choose other members with \
                 `x-machines: [NAME]`, or discard its data with `raptor destroy` or `raptor evict`",
                data_name(&input.spec.name, input.record, key)
            ));
        } else if is_first
            && data_use.is_written
            && !hidden.is_empty()
            && data_use.services.iter().copied().any(is_container)
        {
            plan.refusals.push(format!(
                "{key} may be in use on {}, whose Docker engine is unreachable: bring it back, or choose \
                 other members with `x-machines: [NAME]`",
                names(&hidden)
            ));
        } else if !unresponsive.is_empty() && is_path && best < Some(enough) {
            plan.refusals.push(format!(
                "{key} may be on {unresponsive}, which is unreachable: bring it back, or choose other members \
                 with `x-machines: [NAME]`"
            ));
        } else if !unresponsive.is_empty() && !data_use.pinned.is_empty() {
            plan.warnings
                .push(format!("{key} may also be on {unresponsive}, which is unreachable"));
        } else if is_path && data_use.must_exist && best.is_none() && !self.candidates.is_empty() {
            let candidates = names(&self.candidates);
            plan.refusals.push(format!(
                "{key} is not on {candidates}, and raptor does not create it: correct the path, or create it"
            ));
        } else if self.is_missing_external_volume() {
            let candidates = names(&self.candidates);
            plan.refusals.push(format!(
                "the external volume {key} is not on {candidates}: create it there, or remove `external` from the file"
            ));
        }

        let holders =
            input.members.iter().filter(|member| member.found(key) == Some(FoundContents::Data));
        let holders = one_per_host(holders);
        let has_twins = holders.len() > 1 && !is_path;
        let holders = names(&holders);
        // An old owner keeps its volumes after a recovery, and one of these may have chosen the
        // member.
        if self.bound.is_some() && best == Some(FoundContents::Data) && has_twins {
            let bound = names(&self.candidates);
            plan.warnings.push(format!(
                "{key} is on several members ({holders}). Other data of its service is on {bound}; use \
                 `x-machines: [NAME]` to choose another member"
            ));
            plan.missing_data.push(format!("use the {key} of {bound}"));
        }
        if !data_use.pinned.is_empty() && best < Some(FoundContents::Data) && !holders.is_empty() {
            plan.warnings.push(format!(
                "{key} starts without the data on {holders}, where its services may not run"
            ));
            if self.bound.is_some() || !is_path {
                plan.missing_data.push(format!("start {key} without its data"));
            }
        }
    }

    /// Rejects the deploy if a running container writes the data, unless the takeover of `taken`
    /// stops that container.
    fn check_writers(&self, taken: Option<&ComposeProject>, plan: &mut DataPlan) {
        let key = self.key;
        let stopped = taken.map_or(&[][..], |project| &project.containers);
        for member in one_per_host(self.candidates.iter().copied()) {
            let writers = member.inventory.iter().flat_map(|inventory| &inventory.writers);
            for writer in writers.filter(|writer| writer.writes(key.as_str())) {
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
